# The relay in a container of its own: docker build -f contrib/Dockerfile -t litepost .
# The outbox lies on a volume that the application's container shares, on one machine: SQLite's locks and shared memory
# need a local disk. Give both containers the same user id.
FROM rust:1-bookworm AS build
WORKDIR /src
COPY . .
ARG COMMIT
RUN LITEPOST_COMMIT="${COMMIT}" cargo build --locked --profile release-lto -p litepost-cli --bin litepost

FROM debian:bookworm-slim
# Debian keeps one version of a package at a time: a pinned one would be gone with the next.
# hadolint ignore=DL3008
RUN apt-get update \
    && apt-get install -y --no-install-recommends ca-certificates \
    && rm -rf /var/lib/apt/lists/* \
    && useradd --system --uid 10001 --no-create-home --shell /usr/sbin/nologin litepost \
    && install -d -o litepost -g litepost /data
COPY --from=build /src/target/release-lto/litepost /usr/local/bin/litepost
USER 10001:10001
WORKDIR /data
VOLUME /data
# What is in flight is settled on SIGTERM; `docker stop` waits 10 s unless told otherwise.
STOPSIGNAL SIGTERM
ENTRYPOINT ["/usr/local/bin/litepost"]
CMD ["run"]
