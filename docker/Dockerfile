# The image from source. docker/Dockerfile.prebuilt makes it where no registry can be reached.
ARG BUILD_IMAGE=rust:1.100-bookworm
ARG RUNTIME_IMAGE=debian:bookworm-slim

FROM ${BUILD_IMAGE} AS build
WORKDIR /source
COPY . .
ARG MATRIXKV_COMMIT
RUN cargo build --release --locked --package matrixkv \
    && objcopy --only-keep-debug target/release/matrixkv matrixkv.debug && strip --strip-debug target/release/matrixkv \
    && cc -O2 -s -o matrixkv-as-user docker/as-user.c

# The names of functions, for a profiler: `docker build --target debug`, and copy the file out.
FROM scratch AS debug
COPY --from=build /source/matrixkv.debug /

FROM ${RUNTIME_IMAGE} AS runtime
COPY --from=build /source/target/release/matrixkv /usr/local/bin/matrixkv
COPY --from=build /source/matrixkv-as-user /usr/local/libexec/matrixkv-as-user
# For backups to S3 over HTTPS.
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/ca-certificates.crt
RUN chown 10001:10001 /usr/local/libexec/matrixkv-as-user && chmod 6755 /usr/local/libexec/matrixkv-as-user \
    && install -d -o 10001 -g 0 -m 0775 /data/matrixkv
# Root only gives the data folder to this user, since Docker creates the folder of a bind mount for root.
ENV MATRIXKV_RUN_AS=10001:10001 MATRIXKV_IN_IMAGE=true
VOLUME /data/matrixkv
EXPOSE 6379 8080
STOPSIGNAL SIGTERM
HEALTHCHECK --interval=5s --timeout=5s --start-period=5m CMD ["/usr/local/bin/matrixkv", "ctl", "health"]
ENTRYPOINT ["/usr/local/bin/matrixkv"]
