version: "3.4"
services:
  runner:
    image: gitlab/gitlab-runner:alpine
    configs:
      - source: runner_config
        target: /etc/gitlab-runner/config.toml
        mode: 0400
    volumes:
      - /var/run/docker.sock:/var/run/docker.sock
    deploy:
      replicas: 2
      restart_policy:
        condition: any
        delay: 5s
      placement:
        constraints: ["node.role==manager"]
configs:
  runner_config:
    file: ./files/runner.toml
