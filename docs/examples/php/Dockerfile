FROM php:8.2-fpm AS php
COPY public /app/public

FROM nginx:stable AS nginx
COPY nginx.conf /etc/nginx/conf.d/default.conf
COPY public /app/public
