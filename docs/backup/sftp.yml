# Adds an SSH key and the server's host key to compose.yml, for a repository on an SFTP server.
x-ssh: &ssh
  secrets:
    - {source: id_ed25519, target: /root/.ssh/id_ed25519, mode: 0400, uid: "0"}
    - {source: known_hosts, target: /root/.ssh/known_hosts}

services:
  cluster: *ssh
  volumes: *ssh
  prune: *ssh

secrets:
  id_ed25519: {file: id_ed25519}
  known_hosts: {file: known_hosts}
