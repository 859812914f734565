# Every key that Docker's client takes, in the forms in which people write them.
x-common: &common
  restart: unless-stopped
  logging: {driver: json-file, options: {max-size: 10m, max-file: 3}}
services:
  web:
    <<: *common
    image: "registry.example/web:${TAG:-1.2}"
    init: true
    command: echo "a b" c
    entrypoint: ["/bin/sh", "-c"]
    environment: {A: 1.10, B: 0777, C: null, D: yes, F: "a\nb", G: " x", H: "a: b", K: 1_000, HOME: }
    env_file: web.env
    networks: {default: , back: {aliases: [b], driver_opts: {a: 1}}}
    ports: ["80", "8080:80", "9000-9002:9000-9002/udp", 81, "7000-7001:70", {target: 90, published: 91, mode: host}]
    volumes:
      - ./a:/a:ro
      - vol:/v:nocopy
      - /anon
      - ~/home:/home:rslave
      - {type: tmpfs, target: /t, tmpfs: {size: 100}}
      - {type: volume, source: vol, target: /w, read_only: true, volume: {nocopy: true, subpath: x}}
    ulimits: {nofile: 3, nproc: {soft: 1, hard: 2}}
    healthcheck: {test: a b, interval: 90s, retries: 0, start_period: 1h, timeout: 500ms}
    stop_grace_period: 0s
    stop_signal: SIGQUIT
    extra_hosts: {"a": "::1", b: 1.2.3.4}
    dns: 1.1.1.1
    dns_search: [a.example, b.example]
    configs: [conf, {source: conf, target: /x, mode: 0440, uid: "1"}]
    secrets: [{source: sec, target: other}]
    sysctls: [net.core.somaxconn=5]
    labels: [a10=1, a9=2, b]
    x-foo: {b: [1, {a: 2}], a: 1}
    cap_add: [NET_ADMIN]
    cap_drop: [all]
    read_only: true
    tty: false
    user: "1000"
    working_dir: /srv
    hostname: "{{.Node.Hostname}}"
    depends_on: [db]
    deploy:
      mode: replicated
      replicas: 0
      endpoint_mode: vip
      labels: {tier: front}
      resources:
        limits: {cpus: "0.5", memory: 1.5g, pids: 100}
        reservations: {cpus: "0.25", memory: 64M, generic_resources: [{discrete_resource_spec: {kind: gpu, value: 2}}]}
      update_config: {parallelism: 0, max_failure_ratio: 0.1, delay: 10s, order: start-first, failure_action: rollback}
      rollback_config: {monitor: 0s}
      restart_policy: {condition: on-failure, delay: 5s, max_attempts: 3, window: 2m}
      placement:
        constraints: [node.role == worker]
        preferences: [{spread: node.labels.zone}]
        max_replicas_per_node: 2
  db:
    image: db
    build: {context: ., args: [A, B=1]}
    expose: [5432, "1"]
    credential_spec: {}
networks:
  back: {driver: overlay, attachable: true, internal: true, driver_opts: {encrypted: ""}, ipam: {config: [{subnet: 10.7.0.0/24}]}}
  outside: {external: true}
  old: {external: {name: older}}
volumes:
  vol:
  nfs: {driver: local, driver_opts: {type: nfs, o: "addr=1.2.3.4,rw", device: ":/x"}, labels: {a: b}, name: shared}
  ext: {external: true, name: mine}
configs:
  conf: {file: ./conf, template_driver: golang, labels: [a=b]}
secrets:
  sec: {file: /run/sec, name: sec-2}
  ext: {external: true}
x-top: [1, 2]
