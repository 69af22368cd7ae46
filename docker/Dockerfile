# Two ways to one image. The classic builder runs every stage up to the target in file order, so the stage that needs no
# base image comes first: where no registry can be reached, docker/build.sh puts a static binary into docker/prebuilt/
# and asks for the target `prebuilt`. Elsewhere the last stage, built from source, is the image.
ARG BUILD_IMAGE=rust:1.95-bookworm
ARG RUNTIME_IMAGE=debian:bookworm-slim

FROM scratch AS prebuilt
COPY docker/prebuilt/ /usr/local/bin/
# With /tmp, the default place of the data.
COPY --chown=10001:10001 docker/rootfs/ /
# A named volume takes over owner and mode of the folder that it hides: this is why the user can write there.
COPY --chown=10001:10001 docker/data/ /data/matrixkv/
# Root only gives the data folder to this user, since Docker creates the folder of a bind mount for root.
ENV MATRIXKV_RUN_AS=10001:10001
VOLUME /data/matrixkv
EXPOSE 8080 8081 8082 8083 8084 8085
STOPSIGNAL SIGTERM
ENTRYPOINT ["/usr/local/bin/matrixkv"]
CMD ["--addr=0.0.0.0:8080", "--cfg=/etc/cube.toml"]

FROM ${BUILD_IMAGE} AS build
WORKDIR /source
COPY . .
RUN cargo build --release --locked --package matrixkv \
    && objcopy --only-keep-debug target/release/matrixkv matrixkv.debug && strip --strip-debug target/release/matrixkv

# The names of functions, for a profiler: `docker build --target debug`, and copy the file out.
FROM scratch AS debug
COPY --from=build /source/matrixkv.debug /

FROM ${RUNTIME_IMAGE} AS runtime
COPY --from=build /source/target/release/matrixkv /usr/local/bin/matrixkv
COPY --chown=10001:10001 docker/data/ /data/matrixkv/
ENV MATRIXKV_RUN_AS=10001:10001
VOLUME /data/matrixkv
EXPOSE 8080 8081 8082 8083 8084 8085
STOPSIGNAL SIGTERM
ENTRYPOINT ["/usr/local/bin/matrixkv"]
CMD ["--addr=0.0.0.0:8080", "--cfg=/etc/cube.toml"]
