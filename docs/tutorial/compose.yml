name: guestbook

services:
  web:
    build: app
    secrets: [password]
    depends_on: {db: {condition: service_healthy}}
    healthcheck: {test: "curl -fs localhost:8000/health", interval: 2s, start_period: 30s}
    deploy:
      replicas: 3
      labels: {shoal.http.8000: "${SITE:?set it to the name of your site}"}

  db:
    image: postgres:15
    environment: {POSTGRES_PASSWORD_FILE: /run/secrets/password}
    secrets: [password]
    volumes: ["db:/var/lib/postgresql/data"]
    healthcheck: {test: "pg_isready -h 127.0.0.1 -U postgres", interval: 2s, start_period: 5m}
    # deploy: {labels: {shoal.standby: 10s}}

volumes:
  db:

secrets:
  password: {file: password.txt}
