# An agent for a Linux server that computes on its CPU. It needs the host's network: see docs/reference/platforms.md#docker.
#
#   docker build -t meshinfer .
#   docker run -d --name meshinfer --network host --init --stop-timeout 90 -v meshinfer:/data meshinfer

FROM python:3.15-bookworm AS build
WORKDIR /source
COPY . .
# Has kernels for every processor of this family, so the image needs no compiler and runs on any of them.
RUN ./scripts/wheel

FROM python:3.15-slim-bookworm
RUN --mount=from=build,source=/source/dist,target=/wheels \
    pip install --no-cache-dir /wheels/*.whl \
    && useradd --create-home --home-dir /data meshinfer
USER meshinfer
WORKDIR /data
# One volume holds the identity, the join code, the models and the hub's cache, which shares files with them.
ENV MESHINFER_HOME=/data/home
VOLUME /data
HEALTHCHECK --interval=1m --start-period=2m CMD ["meshinfer", "status"]
ENTRYPOINT ["meshinfer"]
CMD ["up"]
