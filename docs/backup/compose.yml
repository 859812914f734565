# Nightly backups with restic: the cluster's own state, and every volume that a service mounts. See ../backups.md.
name: backup

x-job: &job
  build: image
  entrypoint: [sh, /backup.sh]
  configs: [{source: script, target: /backup.sh}]
  secrets: [restic.env]

services:
  cluster:
    <<: *job
    command: cluster
    volumes:
      - /var/run/docker.sock:/var/run/docker.sock
    deploy:
      mode: replicated-job
      labels: {shoal.schedule: "15 2 * * *", shoal.schedule.zone: "${BACKUP_ZONE:-UTC}"}
      placement: {constraints: [node.role == manager]}
      restart_policy: {condition: on-failure, max_attempts: 2, delay: 30s}

  volumes:
    <<: *job
    command: volumes
    environment: {SKIP: "${BACKUP_SKIP:-}"}
    volumes:
      - /var/run/docker.sock:/var/run/docker.sock
    deploy:
      mode: replicated-job
      labels: {shoal.schedule: "30 2 * * *", shoal.schedule.zone: "${BACKUP_ZONE:-UTC}"}
      placement: {constraints: [node.role == manager]}
      restart_policy: {condition: on-failure, max_attempts: 2, delay: 30s}

  prune:
    <<: *job
    command: prune
    deploy:
      mode: replicated-job
      labels: {shoal.schedule: "0 15 * * SUN", shoal.schedule.zone: "${BACKUP_ZONE:-UTC}"}

configs:
  script: {file: backup.sh}

secrets:
  restic.env: {file: restic.env}
