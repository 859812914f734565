FROM shoal/debian
RUN apt-get update \
 && apt-get install -y --no-install-recommends etcd-client etcd-server \
 && rm -rf /var/lib/apt/lists/*
COPY docker-entrypoint.sh /usr/local/bin/
EXPOSE 2379 2380
HEALTHCHECK --interval=1s --timeout=5s --start-period=3m CMD etcdctl endpoint health
ENTRYPOINT ["docker-entrypoint.sh"]
