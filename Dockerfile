# A name server and a broker in one container, with messages in the volume /data. docs/operating/containers.md says how to run it.

FROM rust:1.100-bookworm AS build
WORKDIR /src
COPY . .
ENV CARGO_PROFILE_DIST_STRIP=debuginfo
RUN cargo build --locked --profile dist -p ringmq-cli -p ringmq-broker -p ringmq-namesrv -p ringmq-gateway --bins

FROM debian:bookworm-slim
COPY --from=build /src/target/dist/ringmq /src/target/dist/ringmq-broker /src/target/dist/ringmq-namesrv /src/target/dist/ringmq-gateway /usr/local/bin/
# For backups to S3.
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/
# A number, so that Kubernetes sees that it is not root.
RUN install -d -o 10001 -g 10001 /data
USER 10001:10001
WORKDIR /data
VOLUME /data
EXPOSE 9876 10911 10921 8081 1883 5672 8082 8083 5557
CMD ["ringmq", "dev", "--data", "/data", "--listen", "0.0.0.0", "--insecure"]
