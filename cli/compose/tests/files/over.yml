services:
  web:
    image: other
    init: false
    command: sleep 5
    environment: [A=3, C=x, D=, Z]
    ports: ["8080:81", "7:7"]
    volumes: ["./b:/a", "/anon2"]
    healthcheck: {retries: 4}
    extra_hosts: ["a:1.1.1.1"]
    dns: [2.2.2.2]
    networks: [back]
    deploy: {replicas: 3, placement: {constraints: [node.labels.a == b]}, update_config: {parallelism: 1}, labels: {tier: back}}
    ulimits: {nofile: {soft: 7, hard: 8}}
    stop_grace_period: 5s
    logging: {driver: json-file, options: {max-file: 5}}
    secrets: [ext]
    labels: {b: c}
  cache: {image: redis}
networks: {back: {driver: overlay}}
volumes: {ext: {name: bar}}
