# Stand-ins for the images that the pages name, since the machines reach no registry.
# shellcheck shell=bash disable=SC2154 # reader.sh sets 'repository' and 'manual'

# Gives the laptop a builder that has the base image of the tutorial's Dockerfiles.
provide_builder() {
  build_stand_in tutorial debian:bookworm-slim
}

# Loads PostgreSQL on all nodes, under the name $1.
load_postgres() {
  local archive=$STORY_DIR/$1.tar
  if [ ! -e "$archive" ]; then
    build_stand_in databases "$1"
    buildah push --quiet "$1" "docker-archive:$STORY_DIR/pushed.tar:$1"
    mv "$STORY_DIR/pushed.tar" "$archive"
  fi
  shoal image load --all <"$archive" >/dev/null
}

# Builds the image $2 on the image $1 of scripts/debian-image. That lacks the history which later builds need; squashing
# writes one. Further arguments are flags for the build.
build_stand_in() {
  export SHOAL_BUILDER=buildah BUILDAH_ISOLATION=chroot CONTAINERS_STORAGE_CONF=$STORY_DIR/storage.conf
  printf '%s\n' '[storage]' "driver = 'overlay'" "graphroot = '$STORY_DIR/buildah'" "runroot = '/run/buildah'" \
    >"$CONTAINERS_STORAGE_CONF"
  buildah pull --quiet "docker-archive:$repository/target/images/$1.tar"
  buildah build --quiet --pull-never --squash --format docker --tag "docker.io/library/$2" "${@:3}" "$manual/images/${2%:*}"
}

# Loads these images on all nodes. Each is busybox, with the script images/NAME as its entry point if there is one.
load_images() {
  local name
  for name; do
    pack_image "$name" | shoal image load --all >/dev/null
  done
}

# Prints the archive of such an image.
pack_image() {
  local image name=${1%:*} tag=$1 command='"Cmd": ["sh"]' applet digest
  [[ $tag = *:* ]] || tag=$tag:latest
  image=$(mktemp -d -p "$STORY_DIR")
  mkdir -p "$image"/root/{bin,etc,tmp}
  cp /bin/busybox "$image/root/bin/"
  for applet in $(busybox --list); do
    [ "$applet" = busybox ] || ln -s busybox "$image/root/bin/$applet"
  done
  if [ -f "$manual/images/${name##*/}" ]; then
    command='"Entrypoint": ["/entrypoint"]'
    install "$manual/images/${name##*/}" "$image/root/entrypoint"
  fi

  tar -C "$image/root" -cf "$image/layer.tar" .
  digest=$(sha256sum "$image/layer.tar" | cut -d' ' -f1)
  cat >"$image/config.json" <<END
{"architecture": "$(dpkg --print-architecture)", "os": "linux", "rootfs": {"type": "layers", "diff_ids": ["sha256:$digest"]},
  "config": {"Env": ["PATH=/bin"], $command, "StopSignal": "SIGKILL"}}
END
  echo "[{\"Config\": \"config.json\", \"RepoTags\": [\"$tag\"], \"Layers\": [\"layer.tar\"]}]" >"$image/manifest.json"
  tar -C "$image" -c manifest.json config.json layer.tar
}
