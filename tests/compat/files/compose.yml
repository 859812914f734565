# A web application with a database. The database serves the rows in its volume, and the application passes them on.
services:
  db:
    image: shop-db
    command: [sh, -c, "touch /data/rows; exec httpd -f -h /data"]
    volumes: ["data:/data"]
    healthcheck: {test: [CMD, wget, -qO-, "127.0.0.1/rows"], interval: 1s}
    stop_grace_period: 1s
  web:
    image: shop-web
    environment: {DATABASE: db}
    depends_on: {db: {condition: service_healthy}}
    ports: ["8096:80"]
volumes: {data: }
