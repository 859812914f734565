name: blog

services:
  nginx:
    build: {context: ., target: nginx}
    depends_on: {php: {condition: service_healthy}}
    deploy:
      replicas: 2
      labels: {shoal.http.80: "${SITE:?set it to the name of your site}"}

  php:
    build: {context: ., target: php}
    healthcheck: {test: "php /app/public/index.php", interval: 5s}
    deploy: {replicas: 2}
