FROM shoal/debian
RUN apt-get update \
 && apt-get install -y --no-install-recommends prometheus-alertmanager \
 && rm -rf /var/lib/apt/lists/* \
 && printf 'route: {receiver: nobody}\nreceivers: [{name: nobody}]\n' >/etc/prometheus/alertmanager.yml \
 && install -d -o nobody -g nogroup /alertmanager
USER nobody
WORKDIR /alertmanager
EXPOSE 9093
# It listens once it has joined the others. Without a check, an update replaces all members before they have the state.
HEALTHCHECK --interval=1s --timeout=5s --start-period=1m CMD bash -c ': </dev/tcp/127.0.0.1/9093'
ENTRYPOINT ["/usr/bin/prometheus-alertmanager", "--config.file=/etc/prometheus/alertmanager.yml", "--storage.path=/alertmanager"]
