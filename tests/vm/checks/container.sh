# shellcheck shell=dash
# Podman builds the Dockerfile's last stage, and the container keeps its messages through kill -9.
# A few of Debian's programs and libraries stand in for the base image, and this build for the first stage.
# shellcheck source=tests/vm/checks/common
. /checks/common

port=19876
context=/mnt/ext4/context

mkdir -p /etc/containers /dev/shm /dev/pts
mount -t tmpfs shm /dev/shm
mount -t devpts pts /dev/pts
cat >/etc/containers/containers.conf <<'END'
[containers]
netns = "none"
log_driver = "k8s-file"
[engine]
cgroup_manager = "cgroupfs"
events_logger = "none"
# The initial root file system cannot be left with pivot_root.
no_pivot_root = true
runtime = "crun"
conmon_path = ["/bin/conmon"]
[engine.runtimes]
crun = ["/bin/crun"]
[network]
network_backend = "cni"
END
cat >/etc/containers/storage.conf <<'END'
[storage]
driver = "overlay"
graphroot = "/mnt/ext4/containers"
runroot = "/run/containers"
END
export TMPDIR=/mnt/ext4 BUILDAH_NOPIVOT=true

build_image() {
  local program
  mkdir -p $context/src/target/dist $context/etc/ssl/certs
  cp /bin/ringmq $context/src/target/dist/
  for program in broker namesrv gateway; do : >$context/src/target/dist/ringmq-$program; done
  : >$context/etc/ssl/certs/ca-certificates.crt
  tar -C /base -cf /tmp/base.tar .
  podman import -q /tmp/base.tar localhost/base
  sed -n '/^FROM debian/,$p' /checks/Dockerfile | sed 's|^FROM .*|FROM localhost/base|; s|--from=build ||' >$context/Dockerfile
  podman build -q --pull-never --layers=false --network none -t ringmq $context
}

in_container() {
  podman exec -i ringmq ringmq --namesrv 127.0.0.1:$port --timeout 60s -q "$@"
}

# Whether the container has said $1 times that it is ready.
has_started() {
  podman logs ringmq >/tmp/container.log 2>&1
  [ -e "$process" ] || fail "the container has ended"
  [ "$(grep -c '^RingMQ is ready' /tmp/container.log)" -ge "$1" ]
}

wait_for_start() {
  process=/proc/$(podman inspect -f '{{.State.Pid}}' ringmq)
  eventually has_started "$1"
}

# Runs the image's own command with more options of Podman. $1 is the runtime that the broker is to choose.
check_container() {
  local runtime="$1" command
  shift
  command=$(podman inspect -f '{{join .Config.Cmd " "}}' ringmq)
  # shellcheck disable=SC2086 # The command has several words.
  podman run -d --name ringmq -v "$runtime:/data" "$@" ringmq $command --namesrv-port $port --broker-port 0 --http-port 0 \
    --http-api-port 0 --shards 2
  wait_for_start 1
  [ "$(status_field "$process" Seccomp)" = 2 ] || fail "no seccomp profile is in force"
  [ "$(status_field "$process" Uid)" = 10001 ] || fail "the container does not run as 10001"
  grep -q "^ *runtime *$runtime" /tmp/container.log || fail "the runtime is not $runtime"
  in_container topic create orders >/dev/null
  seq 1000 | in_container topic produce orders
  podman kill --signal KILL ringmq
  [ "$(podman wait ringmq)" = 137 ] || fail "the container was not killed"
  podman start ringmq
  wait_for_start 2
  in_container topic consume orders | sort -n >/tmp/consumed
  seq 1000 | cmp - /tmp/consumed
  echo "$runtime: 1000 messages have survived kill -9"
  podman rm -f -t 60 ringmq
}

podman --version
build_image
check_container portable
check_container io_uring --security-opt seccomp=/checks/seccomp.json
