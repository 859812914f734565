# Stands in for postgres:15, with Debian's build of the server.
FROM shoal/databases
RUN echo postgres:x:999:999::/tmp:/bin/sh >>/etc/passwd && echo postgres:x:999: >>/etc/group
# Django asks for the time zone UTC. Source of the file's format: RFC 8536.
RUN mkdir -p /usr/share/zoneinfo \
 && { printf TZif; head -c 32 /dev/zero; printf '\0\0\0\1\0\0\0\4\0\0\0\0\0\0UTC\0'; } >/usr/share/zoneinfo/UTC
COPY entrypoint /
ENV PATH=/usr/lib/postgresql/15/bin:/usr/bin:/bin PGDATA=/var/lib/postgresql/data PAGER=cat
VOLUME /var/lib/postgresql/data
STOPSIGNAL SIGINT
CMD ["/entrypoint"]
