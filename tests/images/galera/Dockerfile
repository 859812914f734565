FROM shoal/debian
RUN apt-get update \
 && apt-get install -y --no-install-recommends galera-4 gosu mariadb-server \
 && rm -rf /var/lib/apt/lists/* /var/lib/mysql \
 && install -d -o mysql -g mysql /var/lib/mysql /run/mysqld
COPY galera.cnf /etc/mysql/mariadb.conf.d/90-galera.cnf
COPY docker-entrypoint.sh /usr/local/bin/
EXPOSE 3306
HEALTHCHECK --interval=1s --timeout=5s --start-period=3m CMD mariadb -Ne "SHOW STATUS LIKE 'wsrep_ready'" | grep -q ON
ENTRYPOINT ["docker-entrypoint.sh"]
