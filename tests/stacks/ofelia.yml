version: "3.3"
services:
  ofelia:
    image: mcuadros/ofelia:latest
    command: daemon --docker
    volumes:
      - /var/run/docker.sock:/var/run/docker.sock:ro
    labels:
      ofelia.job-local.my-test-job.schedule: "@every 5s"
      ofelia.job-local.my-test-job.command: "date"
    deploy:
      placement:
        constraints: ["node.role==manager"]
      restart_policy: {}
  shepherd:
    image: containrrr/shepherd
    environment:
      SLEEP_TIME: '5m'
      BLACKLIST_SERVICES: "shepherd my-other-service"
    volumes:
      - /var/run/docker.sock:/var/run/docker.sock
    deploy:
      placement:
        constraints: ["node.role==manager"]
