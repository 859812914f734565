FROM shoal/debian
RUN apt-get update \
 && apt-get install -y --no-install-recommends prometheus-alertmanager \
 && rm -rf /var/lib/apt/lists/* \
 && printf 'route: {receiver: nobody}\nreceivers: [{name: nobody}]\n' >/etc/prometheus/alertmanager.yml \
 && install -d -o nobody -g nogroup /alertmanager
USER nobody
WORKDIR /alertmanager
EXPOSE 9093
ENTRYPOINT ["/usr/bin/prometheus-alertmanager", "--config.file=/etc/prometheus/alertmanager.yml", "--storage.path=/alertmanager"]
