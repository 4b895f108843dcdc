# Builds Trellis from source on any host that has Docker or Podman. See docs/lab/container.md.
#
#   docker build -t trellis-lab .                  the lab's image
#   docker build --target vagrant -o target .      the release and the box for `vagrant up`

ARG BASE=docker.io/library/rust:1.95.0-slim-bookworm

FROM $BASE AS tools
RUN apt-get update -qq && DEBIAN_FRONTEND=noninteractive apt-get install -qq --no-install-recommends \
    libseccomp-dev make mmdebstrap pkg-config rsync
WORKDIR /src

FROM tools AS box
COPY scripts/need scripts/machine scripts/
COPY packaging/vm/make-user-box packaging/vm/box-steps packaging/vm/box.ovf packaging/vm/settings \
    packaging/vm/vagrant.pub packaging/vm/
RUN packaging/vm/make-user-box /box

FROM tools AS release
ARG PROFILE=release
ENV CARGO_TARGET_DIR=/cache/target
COPY . .
# Cargo compares modification times, and all clones share the cache. So it builds from a copy
# in which a file's time changes exactly when its content does.
RUN --mount=type=cache,id=trellis-build,target=/cache,sharing=locked \
    --mount=type=cache,id=trellis-crates,target=/usr/local/cargo/registry \
    rsync --recursive --links --perms --checksum --delete ./ /cache/src \
    && rm -rf /cache/target/dist \
    && make -C /cache/src dist-static PROFILE="$PROFILE" \
    && mkdir /dist \
    && mv /cache/target/dist/*.tar.gz* /dist

FROM scratch AS vagrant
COPY --from=box /box /box
COPY --from=release /dist /dist
# Never run, but `podman create` requires a command.
CMD ["none"]

FROM release AS lab-files
RUN --mount=type=cache,id=trellis-build,target=/cache,sharing=locked \
    tar -C /tmp -xf /dist/*.tar.gz \
    && scripts/image /tmp/trellis-*-linux /lab \
    && rm -r /tmp/trellis-*-linux

# The settings are those of packaging/image/config.json.
FROM scratch AS lab
COPY --from=lab-files /lab /
ENV PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin HOME=/root LANG=C.UTF-8
WORKDIR /work
VOLUME ["/var/lib/trellis-lab"]
ENTRYPOINT ["/usr/bin/tini", "-s", "--", "/usr/local/bin/trellis-entrypoint"]
CMD ["up"]
