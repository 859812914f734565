# Stands in for amazon/aws-cli, with version 1 of that client. It sends its requests to the switch.
FROM shoal/tutorial
COPY --from=packages . /packages
ENV PYTHONPATH=/packages AWS_ENDPOINT_URL=http://192.0.2.254 AWS_EC2_METADATA_DISABLED=true
RUN printf '#!/bin/sh\nexec python3 -m awscli "$@"\n' >/usr/bin/aws && chmod +x /usr/bin/aws \
 && rm -r /packages/awscli/examples
