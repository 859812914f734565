name: shop

x-app: &app
  image: shop-app
  environment: {SITE: "${SITE:?set it to the name of your site}"}
  secrets: [password, key]
  depends_on:
    migrate: {condition: service_completed_successfully}
    redis: {condition: service_started}

services:
  web:
    <<: *app
    build: .
    deploy:
      replicas: 3
      labels: {shoal.http.8000: "${SITE}", shoal.http.8000.check: /health}

  worker:
    <<: *app
    command: python3 -m django rqworker
    stop_grace_period: 2m     # to finish its job

  migrate:
    <<: *app
    command: python3 -m django migrate
    depends_on: {db: {condition: service_healthy}}

  cleanup:
    <<: *app
    command: python3 -m django clearsessions
    deploy:
      mode: replicated-job
      labels: {shoal.schedule: "@daily"}

  db:
    image: postgres:17
    environment: {POSTGRES_PASSWORD_FILE: /run/secrets/password}
    secrets: [password]
    volumes: ["db:/var/lib/postgresql/data"]
    healthcheck: {test: "pg_isready -h 127.0.0.1 -U postgres", interval: 2s, start_period: 5m}
    deploy: {labels: {shoal.standby: 10s}}

  redis:
    image: redis:7
    command: redis-server --appendonly yes
    volumes: ["queue:/data"]
    deploy: {labels: {shoal.standby: 10s}}

volumes:
  db:
  queue:

secrets:
  password: {file: password.txt}
  key: {file: key.txt}
