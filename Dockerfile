FROM python:3.14-slim AS build
COPY . /source
# If the wheels/ directory is not empty, install from it, so that the image can be built offline.
RUN python3 -m venv --without-pip /z4 \
 && mkdir -p /source/wheels \
 && python3 -m pip --python /z4/bin/python3 install --no-cache-dir --constraint /source/constraints.txt \
      --find-links /source/wheels \
      $(test -n "$(ls /source/wheels)" && echo --no-index) '/source[delta]'
# Remove the parts of Arrow that z4 never loads, which make up a seventh of the image.
RUN cd /z4/lib/python3*/site-packages/pyarrow && rm -r include tests *flight*

FROM python:3.14-slim
RUN useradd --system --uid 6355 --home-dir /var/lib/z4 --create-home z4
COPY --from=build /z4 /z4
ENV PATH=/z4/bin:$PATH \
    PYTHONUNBUFFERED=1 \
    Z4_DB_DATA_DIR=/var/lib/z4/db \
    Z4_PEER_DATA_DIR=/var/lib/z4/peer
# Kubernetes can enforce runAsNonRoot only for a numeric user.
USER 6355
VOLUME /var/lib/z4
EXPOSE 6355 6356 3306 2112
STOPSIGNAL SIGTERM
# Use only bash, because starting Python costs a hundred times as much as the request. The command names its shell,
# because Podman ignores SHELL in health checks, and /bin/sh has no /dev/tcp.
HEALTHCHECK --interval=2s --timeout=3s --start-period=20s --retries=5 \
  CMD ["/bin/bash", "-c", "exec 3<>/dev/tcp/${Z4_METRICS_HOST:-127.0.0.1}/${Z4_METRICS_PORT:-2112} \
    && printf 'GET /readyz HTTP/1.0\\r\\n\\r\\n' >&3 && read -r _ status _ <&3 && [[ $status == 200 ]]"]
ENTRYPOINT ["z4"]
CMD ["server"]
