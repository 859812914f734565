FROM shoal/debian
RUN apt-get update \
 && apt-get install -y --no-install-recommends radicale \
 && rm -rf /var/lib/apt/lists/*
VOLUME /var/lib/radicale
EXPOSE 5232
CMD ["radicale", "--hosts", "0.0.0.0:5232"]
