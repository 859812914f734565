# Stands in for postgres:15, with Debian's build of the server.
FROM shoal/databases
RUN echo postgres:x:999:999::/tmp:/bin/sh >>/etc/passwd && echo postgres:x:999: >>/etc/group
COPY entrypoint /
ENV PATH=/usr/lib/postgresql/15/bin:/usr/bin:/bin PGDATA=/var/lib/postgresql/data PAGER=cat
VOLUME /var/lib/postgresql/data
STOPSIGNAL SIGINT
CMD ["/entrypoint"]
