# Stands in for php:8.2-fpm and nginx:stable, with Debian's builds.
FROM shoal/php AS php
RUN ln -s php8.2 /usr/bin/php \
 && printf '%s\n' '[global]' error_log=/proc/self/fd/2 '[www]' user=app listen=9000 pm=static pm.max_children=2 >/etc/fpm.conf
STOPSIGNAL SIGQUIT
CMD ["php-fpm8.2", "--nodaemonize", "--fpm-config", "/etc/fpm.conf"]

FROM shoal/php AS nginx
RUN echo 'user app; error_log stderr; events {} http { include mime.types; include conf.d/*.conf; }' >/etc/nginx/nginx.conf
STOPSIGNAL SIGQUIT
CMD ["nginx", "-g", "daemon off;"]
