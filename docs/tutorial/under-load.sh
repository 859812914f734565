#!/bin/sh
# Requests https://$SITE while a command runs, then counts the answers and errors: sh under-load.sh COMMAND...
set -u
: "${SITE:?set it to the name of your site}"
running=$(mktemp)
trap 'rm -f "$running"; wait' EXIT
trap 'exit 130' INT TERM HUP

while [ -e "$running" ]; do
  curl --fail --no-progress-meter --max-time 10 --parallel "https://$SITE/?[1-4]" 2>&1
  sleep 0.2
done | sort | uniq -c | { counts=$(cat) && printf 'Answers:\n%s\n' "$counts"; } &

"$@"
