# Image of a coterie node. Build it in the root of the repository: docker build -f deploy/Dockerfile -t coterie .
FROM python:3.15-slim AS build
WORKDIR /source
COPY . .
RUN python -m venv /opt/coterie && /opt/coterie/bin/pip install --no-cache-dir --disable-pip-version-check '.[gocluster,s3]'

FROM python:3.15-slim
# The base image has no bytecode of the standard library, so each start would compile it.
RUN python -c "import compileall, sysconfig; compileall.compile_dir(sysconfig.get_path('stdlib'), quiet=2)"
RUN groupadd --gid 10001 coterie \
 && useradd --uid 10001 --gid coterie --no-create-home --shell /usr/sbin/nologin coterie \
 && install -d -o coterie -g coterie -m 0700 /data /certs
COPY --from=build /opt/coterie /opt/coterie
ENV PATH=/opt/coterie/bin:$PATH \
    PYTHONUNBUFFERED=1 \
    PYTHONDONTWRITEBYTECODE=1 \
    COTERIE_DATA=/data
USER 10001:10001
VOLUME /data
# Raft, gossip, HTTP, gRPC.
EXPOSE 9520/tcp 7946/tcp 7946/udp 17946/tcp 17947/tcp
# This check starts Python. compose.yaml has one that is nearly free, and needs a further port.
HEALTHCHECK --interval=30s --timeout=5s --start-period=30s CMD ["coterie", "probe", "live"]
STOPSIGNAL SIGTERM
ENTRYPOINT ["coterie"]
CMD ["run"]
