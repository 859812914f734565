FROM debian:bookworm-slim
RUN apt-get update \
 && apt-get install -y --no-install-recommends curl python3 python3-psycopg2 \
 && rm -rf /var/lib/apt/lists/*
COPY --chown=1000 server.py /
USER 1000
CMD ["python3", "/server.py"]
