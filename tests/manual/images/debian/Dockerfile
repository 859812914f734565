# Stands in for debian:bookworm-slim. It already has the packages that the tutorial's Dockerfiles install.
FROM shoal/tutorial
RUN printf '#!/bin/sh\n' >/usr/bin/apt-get && chmod +x /usr/bin/apt-get \
 && python3 -c 'import http.server, pathlib, psycopg2, signal'
