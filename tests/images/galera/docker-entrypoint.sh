#!/bin/bash
# Makes an empty database at the first start, then runs the server as its own user.
set -e
chown mysql: /var/lib/mysql /run/mysqld
if [ ! -d /var/lib/mysql/mysql ]; then
  mariadb-install-db --user=mysql --skip-test-db --wsrep-on=OFF >/dev/null
fi
exec gosu mysql mariadbd "$@"
