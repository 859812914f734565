#!/bin/bash
# Copies WordPress into the site's directory at the first start, and gives all of that to the server's user.
set -eo pipefail

if [ ! -e index.php ]; then
  cp -rL /usr/share/wordpress/. .
  chown -R www-data: .
fi
# shellcheck disable=SC1091 # it is in the image
. /etc/apache2/envvars
mkdir -p "$APACHE_RUN_DIR"
exec "$@"
