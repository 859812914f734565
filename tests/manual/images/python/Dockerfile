# Stands in for python:3.11-slim. It already has the requirements of the Django example.
FROM shoal/tutorial
COPY --from=packages . /packages
ENV PYTHONPATH=/packages
RUN printf '#!/bin/sh\n' >/usr/bin/pip && chmod +x /usr/bin/pip
