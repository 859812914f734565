# The project that the test compat::compose_up brings up, with Compose and with shoal. It adds the mounted files.
name: app
x-box: &box {image: "${IMAGE}", stop_signal: KILL, restart: always}
services:
  web:
    <<: *box
    command: [sh, -c, "until rm /crash 2>/dev/null; do sleep 0.2; done; exit 1"]
    environment: [VERSION]
    volumes:
      - named:/named
      - /unnamed
      - ./missing:/missing
      - ./uploads:/uploads
      - ./config:/config
      - ./conf.d:/etc/app
      - ./app.conf:/app.conf
      - ./state.json:/state.json:rw
      - ./site:/www:ro
      - ./plugin.jar:/plugin.jar:ro
      - ./key:/key:ro
      - ./probe.sh:/probe.sh:ro
      - ${MISSING}:/etc/timezone:ro
    configs: [table]

  # It has an init process and the API, and keeps no data.
  agent:
    <<: *box
    command: sleep 999
    init: true
    user: "0:1000"
    volumes: ["${SOCKET}:/var/run/docker.sock:ro", "./probe.sh:/probe.sh:ro"]
    deploy: {placement: {constraints: [node.role==manager]}}

  # It listens on its own name, and is healthy only once "setup" has called it.
  db:
    <<: *box
    command:
      - sh
      - -ec
      - |
        address=$$(ping -c 1 -W 1 db | sed -n '1s/[^(]*(\([^)]*\)).*/\1/p')
        httpd -p "$${address:?}:8000" -h /etc
        nc -l -p 5000 -e touch /etc/ready
        sleep 999
    healthcheck: {test: test -e /etc/ready, interval: 1s, retries: 100}
    networks: {default: {aliases: [database]}}
  setup:
    <<: *box
    container_name: helper
    command: [sh, -c, "httpd -p 8000 -h /etc; until nc -w 1 db 5000; do sleep 0.2; done; sleep 999"]

  server: {<<: *box, network_mode: host, command: "httpd -f -p 127.0.0.1:7001 -h /etc"}
  client: {<<: *box, network_mode: host, command: sleep 999}
volumes:
  named:
configs:
  table: {file: ./table}
