#!/usr/bin/env bash
# Installs pinned test tools into .tools (or NETSY_TOOLS), links them into its bin directory, and prints the directory.
# Tools that are already installed cost nothing.
#
# Usage: scripts/tools.sh TOOL...      actionlint, cargo-deny, cargo-machete, etcdctl, helm, mdbook, mypy, rclone, ruff,
#                                        seaweedfs, shellcheck, vault: from conda-forge (micromamba, mamba or conda)
#                                      gcc-x86_64, gcc-aarch64: from conda-forge, a C compiler that links with glibc 2.28
#                                      moto: from PyPI (Python 3.15 with venv); azurite: from npm; s3s: built by cargo
#                                      tree-sitter: from PyPI, with Rust's grammar, for tree-sitter/bin/python
#                                      etcd37: built by Go into etcd37/bin, beside the source of etcd's tests in etcd37/tests
#                                      etcd36: the same for the version that kubeadm ships
#                                      seaweedfs453: built by Go into seaweedfs453/bin; conda-forge's is too old to be safe
#        scripts/tools.sh              moto, rclone, seaweedfs and s3s
#        scripts/tools.sh --no-s3s     moto, rclone and seaweedfs
#        scripts/tools.sh --no-builds  moto and rclone
set -euo pipefail

root="$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)"
tools="${NETSY_TOOLS:-$root/.tools}"

fail() {
  echo "scripts/tools.sh: $1" >&2
  exit 1
}

# conda_forge PACKAGE VERSION BINARY. Without a conda client, falls back to the binary in PATH.
conda_forge() {
  local prefix="$tools/$1-$2" client found
  if [[ ! -x "$prefix/bin/$3" ]]; then
    if client="$(command -v micromamba || command -v mamba || command -v conda)"; then
      echo "scripts/tools.sh: installing $1 $2"
      rm -rf "$prefix"
      "$client" create --yes --quiet --prefix "$prefix" --override-channels --channel conda-forge "$1=$2"
    else
      found="$(command -v "$3")" || fail "neither '$3' nor 'micromamba' is in PATH: install one of them"
      echo "scripts/tools.sh: no micromamba; using $found instead of $1 $2"
      [[ "$found" -ef "$tools/bin/$3" ]] || ln -sfn "$(realpath "$found")" "$tools/bin/$3"
      return
    fi
  fi
  ln -sfn "../$1-$2/bin/$3" "$tools/bin/$3"
}

# gcc_for ARCH SUBDIR VERSION. Unlike the other tools, it has no fallback: the system's compiler links with the system's glibc.
gcc_for() {
  local prefix="$tools/gcc-$1-$3" client
  if [[ ! -x "$prefix/bin/$1-conda-linux-gnu-gcc" ]]; then
    client="$(command -v micromamba || command -v mamba || command -v conda)" || fail "gcc-$1 needs 'micromamba' in PATH"
    echo "scripts/tools.sh: installing gcc $3 for $1"
    rm -rf "$prefix"
    "$client" create --yes --quiet --prefix "$prefix" --override-channels --channel conda-forge \
      "gcc_impl_$2=$3" "sysroot_$2=2.28"
  fi
  # This file makes every binary search the prefix for libraries (RPATH).
  rm -f "$prefix"/lib/gcc/*/*/specs
  # `run BINARY ARGUMENT...` starts a binary with glibc 2.28, in an emulator if it is for another architecture.
  local libraries="$prefix/$1-conda-linux-gnu/sysroot/lib64" emulator=()
  [[ "$1" == "$(uname -m)" ]] || emulator=("qemu-$1")
  printf '#!/usr/bin/env bash\nexec %s "$@"\n' "$(printf '%q ' "${emulator[@]}" "$libraries/ld-2.28.so" --library-path \
    "$libraries:$prefix/lib/gcc/$1-conda-linux-gnu/$3")" >"$prefix/run"
  chmod +x "$prefix/run"
  ln -sfn "gcc-$1-$3" "$tools/gcc-$1"
}

moto() {
  local requirements="$root/scripts/requirements.txt" venv="$tools/venv"
  cmp -s "$requirements" "$venv/.installed" && return
  command -v python3 >/dev/null || fail "moto needs 'python3' in PATH: install Python 3.15 or later with venv"
  echo "scripts/tools.sh: installing moto"
  python3 -m venv --clear "$venv"
  "$venv/bin/pip" install --quiet --disable-pip-version-check --no-compile --no-deps -r "$requirements"
  cp "$requirements" "$venv/.installed"
}

# tree_sitter REQUIREMENT...
tree_sitter() {
  local venv="$tools/tree-sitter"
  command -v python3 >/dev/null || fail "tree-sitter needs 'python3' in PATH: install Python 3.15 or later with venv"

  # The lint scripts run in this environment, so it must follow an upgrade of Python.
  local stamp
  stamp="$(python3 --version) $*"
  cmp -s - "$venv/.installed" <<<"$stamp" && return

  echo "scripts/tools.sh: installing $*"
  python3 -m venv --clear "$venv"
  "$venv/bin/pip" install --quiet --disable-pip-version-check --no-compile --no-deps "$@"
  echo "$stamp" >"$venv/.installed"
}

azurite() {
  local binary="azurite-$1/node_modules/.bin/azurite-blob"
  if [[ ! -x "$tools/$binary" ]]; then
    command -v npm >/dev/null || fail "Azurite needs 'npm' in PATH: install Node.js 26 or later"
    echo "scripts/tools.sh: installing Azurite $1"
    # --before pins the transitive dependencies.
    npm install --before=2027-01-01 --loglevel=error --no-audit --no-fund --ignore-scripts --prefix "$tools/azurite-$1" "azurite@$1"
  fi
  ln -sfn "../$binary" "$tools/bin/azurite-blob"
}

s3s() {
  [[ -x "$tools/bin/s3s-fs-$1" ]] && return
  echo "scripts/tools.sh: building s3s-fs $1"
  # An interrupted build resumes from here.
  local work="$tools/s3s-build"
  cargo install s3s-fs --version "$1" --features binary --locked --quiet --root "$work" --target-dir "$work/target"
  mv "$work/bin/s3s-fs" "$tools/bin/s3s-fs-$1"
  rm -rf "$work"
}

# etcd VERSION CHECKSUM LINK. Builds in etcd's test module, so that the binaries and the tests share compiled packages.
etcd() {
  local prefix="$tools/etcd-$1" module="go.etcd.io/etcd/tests/v3@v$1" download pair
  if [[ ! -x "$prefix/bin/etcdutl" ]]; then
    command -v go >/dev/null || fail "etcd $1 needs 'go' in PATH: install Go 1.27 or later"
    echo "scripts/tools.sh: building etcd $1"
    download="$(cd / && go mod download -json "$module")" || fail "cannot download $module: $download"
    [[ "$download" == *"\"Sum\": \"$2\""* ]] || fail "$module does not have the checksum $2"
    rm -rf "$prefix"
    mkdir -p "$prefix/bin"
    cp -r "$(go env GOMODCACHE)/$module" "$prefix/tests"
    chmod -R u+w "$prefix/tests"
    # The published module refers to its siblings in etcd's repository.
    sed -i '\|=> \.\./|d' "$prefix/tests/go.mod"
    for pair in etcdctl:etcdctl server:etcd etcdutl:etcdutl; do
      CGO_ENABLED=0 go build -C "$prefix/tests" -mod=mod -o "../bin/${pair#*:}" "go.etcd.io/etcd/${pair%:*}/v3"
    done
  fi
  ln -sfn "etcd-$1" "$tools/$3"
}

# seaweedfs VERSION CHECKSUM LINK. Its tags are no Go versions, so VERSION names a commit.
seaweedfs() {
  local prefix="$tools/seaweedfs-$1" module="github.com/seaweedfs/seaweedfs@v$1" download
  if [[ ! -x "$prefix/bin/weed" ]]; then
    command -v go >/dev/null || fail "SeaweedFS $1 needs 'go' in PATH: install Go 1.27 or later"
    echo "scripts/tools.sh: building SeaweedFS $1"
    download="$(cd / && go mod download -json "$module")" || fail "cannot download $module: $download"
    [[ "$download" == *"\"Sum\": \"$2\""* ]] || fail "$module does not have the checksum $2"
    # Not optimized, which shortens the build.
    CGO_ENABLED=0 go build -C "$(go env GOMODCACHE)/$module" -buildvcs=false '-gcflags=all=-N -l -dwarf=false' '-ldflags=-s -w' \
      -o "$(realpath -m "$prefix")/bin/weed" ./weed
  fi
  ln -sfn "seaweedfs-$1" "$tools/$3"
}

case "$*" in
"") set -- moto rclone seaweedfs s3s ;;
--no-s3s) set -- moto rclone seaweedfs ;;
--no-builds) set -- moto rclone ;;
esac

mkdir -p "$tools/bin"
exec 9>"$tools/tools.lock"
flock 9
for tool; do
  case "$tool" in
  actionlint) conda_forge actionlint 1.7.12 actionlint ;;
  azurite) azurite 3.38.0 ;;
  cargo-deny) conda_forge cargo-deny 0.19.0 cargo-deny ;;
  cargo-machete) conda_forge cargo-machete 0.9.1 cargo-machete ;;
  etcd36) etcd 3.6.5 h1:4GcDq8+3FJfEEml52jqevuBbhZgkybbfT/JZtBFMHmA= etcd36 ;;
  etcd37) etcd 3.7.3 h1:zQEpHCKe1ZGEL67G4B/dvNXH7hZcP0BQM90ltrwecR4= etcd37 ;;
  etcdctl) conda_forge etcd 3.4.16 etcdctl ;;
  gcc-aarch64) gcc_for aarch64 linux-aarch64 15.2.0 ;;
  gcc-x86_64) gcc_for x86_64 linux-64 16.2.0 ;;
  helm) conda_forge kubernetes-helm 4.2.0 helm ;;
  mdbook) conda_forge mdbook 0.5.2 mdbook ;;
  moto) moto ;;
  mypy) conda_forge mypy 2.3.0 mypy ;;
  rclone) conda_forge rclone 1.73.3 rclone ;;
  ruff) conda_forge ruff 0.16.9 ruff ;;
  s3s) s3s 0.14.1 ;;
  seaweedfs) conda_forge seaweedfs 4.18 weed ;;
  seaweedfs453) seaweedfs 0.0.0-20261109003541-7506e5f91cd6 h1:LOYZFToHq9F7pSR6lkPGfkM8RmHlVFrzndKdhmNZjrU= seaweedfs453 ;;
  shellcheck) conda_forge shellcheck 0.11.0 shellcheck ;;
  tree-sitter) tree_sitter tree-sitter==0.27.0 tree-sitter-rust==0.24.2 ;;
  vault) conda_forge vault 2.0.1 vault ;;
  *) fail "unknown tool '$tool': choose from actionlint, azurite, cargo-deny, cargo-machete, etcd36, etcd37, etcdctl, gcc-aarch64,\
 gcc-x86_64, helm, mdbook, moto, mypy, rclone, ruff, s3s, seaweedfs, seaweedfs453, shellcheck, tree-sitter, vault" ;;
  esac >&2
done
echo "$tools"
