http:
  routers:
    site: {rule: "Host(`bench.test`)", service: tasks, tls: {}}
  services:
    tasks:
      loadBalancer:
        servers: [{url: "http://@TASK1@"}, {url: "http://@TASK2@"}]
tls:
  certificates: [{certFile: site.pem, keyFile: site.pem}]
