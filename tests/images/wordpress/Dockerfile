FROM shoal/debian
RUN apt-get update \
 && apt-get install -y --no-install-recommends apache2 libapache2-mod-php wordpress \
 && rm -rf /var/lib/apt/lists/* /var/www/html/* /usr/share/wordpress/wp-config.php /usr/share/wordpress/.htaccess \
 && find /usr/share/wordpress -xtype l -delete \
 && ln -sf /dev/stderr /var/log/apache2/error.log \
 && ln -sf /dev/stdout /var/log/apache2/access.log
COPY docker-entrypoint.sh /usr/local/bin/
WORKDIR /var/www/html
VOLUME /var/www/html
EXPOSE 80
STOPSIGNAL SIGWINCH
ENTRYPOINT ["docker-entrypoint.sh"]
CMD ["apache2", "-DFOREGROUND"]
