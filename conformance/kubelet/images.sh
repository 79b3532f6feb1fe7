# shellcheck shell=bash disable=SC2154 # `run` sets the shared variables.
# The nodes' programs, and their container images, which are packed here because no registry is reachable.

kubernetes=1.34.3
registry=registry.example.org
debian="$tools/kubelet-debian"
store=192.0.2.254:9000

# Unpacks the packages without installing them. The nodes see them through an overlay on /usr.
unpack_debian() {
  local package directory
  need apt-get dpkg
  mkdir -p "$debian/usr"
  (cd "$debian" && apt-get download -q containerd runc containernetworking-plugins busybox-static \
    nftables libnftables1 libnftnl11 libxtables12 libjansson4 libmnl0 libedit2) || die "cannot download packages: run 'apt-get update'"
  for package in "$debian"/*.deb; do dpkg -x "$package" "$debian"; done
  rm "$debian"/*.deb
  for directory in "$debian"/{bin,sbin,lib}; do
    [[ ! -d "$directory" ]] || cp -a "$directory" "$debian/usr"
  done
}

install_tools() {
  local netsy="${NETSY_BIN:-$root/target/debug/netsy}" harness
  need go ip jq nsenter openssl pgrep strip unshare
  [[ -x "$netsy" ]] || die "$netsy does not exist: build netsy, or set NETSY_BIN"
  harness="$("$root/scripts/harness-path")"
  "$root/scripts/tools.sh" etcd36 etcd37 helm seaweedfs453 >/dev/null
  conda_forge kubernetes-server "$kubernetes"
  conda_forge kubernetes-client "$kubernetes"
  install_once "$debian" unpack_debian
  mkdir "$work/bin"
  strip -o "$work/bin/netsy" "$netsy"
  cp "$harness" "$work/bin/netsy-harness"
  ln -s "$here/systemctl" "$(realpath "$tools/bin/helm")" "$tools"/etcd36/bin/etcd{ctl,utl} "$tools/seaweedfs453/bin/weed" \
    "$tools/kubernetes-client-$kubernetes/bin/kubectl" "$tools/kubernetes-server-$kubernetes"/bin/kube{adm,let,-proxy} "$work/bin"
  CGO_ENABLED=0 go build -C "$here/writer" -buildvcs=false -o "$work/bin/writer" .
  build_cert_manager
}

# pack NAME CONFIG TAG...: packs $work/images/NAME as an image of one layer, in the format of `docker save`.
pack() {
  local archive="$work/images/archive" digest
  mkdir "$archive"
  tar -C "$work/images/$1" -cf "$archive/layer.tar" .
  digest="$(openssl dgst -sha256 -r "$archive/layer.tar")"
  jq --arg digest "sha256:${digest%% *}" --arg architecture "$(go env GOARCH)" '{$architecture, os: "linux",
    config: ({Env: ["PATH=/usr/local/bin"]} + .), rootfs: {type: "layers", diff_ids: [$digest]}}' <<<"$2" >"$archive/config.json"
  jq -n '[{Config: "config.json", Layers: ["layer.tar"], RepoTags: $ARGS.positional}]' --args "${@:3}" >"$archive/manifest.json"
  tar -C "$archive" -cf "$(mktemp "$work/images/$1-XXXX.tar")" layer.tar config.json manifest.json
  rm -r "$archive"
}

# add NAME PROGRAM...
add() { install -D -t "$work/images/$1/usr/local/bin" "${@:2}"; }

# netsy_config USER_ID: the settings of the Containerfile's last stage, and the variables that select the S3 mock.
netsy_config() {
  sed '1,/^FROM scratch$/d' "$root/deploy/container/Containerfile" | jq -Rn --arg id "$1" --arg store "$store" '
    [inputs | gsub("\\$USER_ID"; $id)] as $lines | def all($word): $lines[] | select(startswith($word + " ")) | ltrimstr($word + " ");
    {User: all("USER"), WorkingDir: all("WORKDIR"), Volumes: {(all("VOLUME")): {}},
      Entrypoint: (all("ENTRYPOINT") | fromjson), Cmd: (all("CMD") | fromjson),
      Env: [all("ENV"), "AWS_ENDPOINT_URL=http://\($store)", "AWS_ALLOW_HTTP=true", "AWS_EC2_METADATA_DISABLED=true"]}'
}

build_images() {
  local server="$tools/kubernetes-server-$kubernetes/bin" loader version
  add pause "$debian/bin/busybox"
  # kubeadm's health check runs the pause image with -v, and expects it to exit.
  pack pause '{"Entrypoint": ["busybox", "sh", "-c", "[ $# = 0 ] || exit 0; exec busybox sleep 1d", "pause"]}' "$registry/pause:3.10.1"

  add kubernetes "$server"/kube-{apiserver,controller-manager,scheduler}
  loader="$(ldd /bin/sh | grep -o '/[^ ]*/ld-[^ ]*')"
  install -D "$loader" "$work/images/kubernetes$loader"
  pack kubernetes '{}' "$registry"/kube-{apiserver,controller-manager,scheduler}:"v$kubernetes"

  add etcd "$tools/etcd36/bin/etcd"
  pack etcd '{}' "$registry/etcd:3.6.5-0"

  "$root/deploy/container/root" "$work/bin/netsy" "$work/images/netsy" "$tools/etcd37"
  pack netsy "$(netsy_config 0)" "$registry"/netsy/etcd:3.7.{0,1}
  version="$(sed -n 's/^appVersion: //p' "$root/deploy/helm/netsy/Chart.yaml" | tr -d '"')"
  pack netsy "$(netsy_config 65532)" "$registry"/netsy:{"$version",next}
  rm -r "$work"/images/*/
}
