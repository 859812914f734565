#!/bin/sh
# A database with its files in /data and its log in /log: standby.sh postgres|mariadb|sqlite serve|write|sql|check
#
# 'write' runs the server and a client. That notes each acknowledged row with the machine's uptime in /out.
kind=$1
export PATH=/usr/lib/postgresql/15/bin:"$PATH" PGHOST=/tmp PGUSER=app PGDATABASE=postgres

as_app() {
  program=$(which "$1")
  shift
  exec start-stop-daemon -S -c app -x "$program" -- "$@"
}

serve() {
  case $kind in
    postgres)
      if [ ! -s /data/PG_VERSION ]; then
        chown app /data /log
        (as_app initdb --auth trust --locale C --data-checksums -D /data -X /log) || exit
      fi
      as_app postgres -D /data -k /tmp -c "shared_buffers=${BUFFERS:-128MB}"
      ;;
    mariadb)
      mkdir -p /data/test
      exec mariadbd --no-defaults --user=root --datadir=/data --socket=/tmp/sock --skip-networking --skip-grant-tables \
        --innodb-log-group-home-dir=/log --innodb-log-file-size=8M --innodb-buffer-pool-size=8M
      ;;
    *) exec sleep 1000000 ;;
  esac
}

sql() {
  case $kind in
    postgres) psql -qAt -v ON_ERROR_STOP=1 ;;
    mariadb) mariadb --no-defaults -S /tmp/sock -nNB test ;;
    *) sqlite3 -bail -cmd '.timeout 30000' /data/db ;;
  esac
}

# Each transaction adds a row, and rewrites old ones all over the table and its index.
transactions() {
  read -r uptime _ </proc/uptime
  id=$((${uptime%.*} * 1000))
  while usleep 20000; do
    id=$((id + 1))
    echo "BEGIN; INSERT INTO numbers VALUES ($id, $((id % 97)), '$(printf %0900d $id)');
      UPDATE numbers SET lot = (id + $id) % 97 WHERE lot = $((id % 97)); COMMIT;
      SELECT $id;"
  done
}

write() {
  [ "$kind" != sqlite ] || echo 'PRAGMA journal_mode = WAL;' | sql
  until echo 'CREATE TABLE IF NOT EXISTS numbers (id bigint PRIMARY KEY, lot int, filler text);
    CREATE INDEX IF NOT EXISTS lots ON numbers (lot);' | sql; do usleep 200000; done
  transactions | sql | while read -r id; do
    read -r uptime _ </proc/uptime
    echo "$id $uptime" >>"/out/$kind"
  done
}

check() {
  case $kind in
    postgres) pg_amcheck --install-missing --heapallindexed --parent-check ;;
    mariadb) echo 'CHECK TABLE numbers EXTENDED' | sql | tee /dev/stderr | grep -q 'status.OK$' ;;
    *) echo 'PRAGMA integrity_check;' | sql | tee /dev/stderr | grep -qx ok ;;
  esac
}

case $2 in
  serve) serve ;;
  write) write & serve ;;
  sql) echo "$3" | sql ;;
  check) check ;;
  *) shift && exec "$@" ;; # a program of PostgreSQL, with the variables above
esac
