# Image of the tutorial's shop. Build it in the root of the repository: docker build -f deploy/shop/Dockerfile -t shop .
FROM python:3.15-slim AS build
WORKDIR /source
COPY . .
RUN python -m venv /opt/shop && /opt/shop/bin/pip install --no-cache-dir --disable-pip-version-check . fastapi

FROM python:3.15-slim
# The base image has no bytecode of the standard library, so each start would compile it.
RUN python -c "import compileall, sysconfig; compileall.compile_dir(sysconfig.get_path('stdlib'), quiet=2)"
RUN groupadd --gid 10001 shop \
 && useradd --uid 10001 --gid shop --no-create-home --shell /usr/sbin/nologin shop \
 && install -d -o shop -g shop -m 0700 /data
COPY --from=build /opt/shop /opt/shop
WORKDIR /app
COPY examples/tutorial shop
RUN python -m compileall -q shop
# The image sets no COTERIE_DATA, because clients use it too.
ENV PATH=/opt/shop/bin:$PATH \
    PYTHONUNBUFFERED=1 \
    PYTHONDONTWRITEBYTECODE=1
USER 10001:10001
EXPOSE 8000/tcp
# The empty host means IPv4 and IPv6. "0.0.0.0" and "::" would each give only one of them.
CMD ["uvicorn", "shop.app:app", "--host", "", "--port", "8000"]
