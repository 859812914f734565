FROM debian:bookworm-slim
RUN apt-get update \
 && apt-get install -y --no-install-recommends ca-certificates curl jq openssh-client restic \
 && rm -rf /var/lib/apt/lists/*
