# shellcheck shell=dash
# A lone durable message is one write with FUA: it needs no flush, and no commit of the file system's journal.
# shellcheck source=tests/vm/checks/common
. /checks/common

messages=100
commands_max=125
tracing=/sys/kernel/tracing

# Sends $1 messages, each after the acknowledgement of the one before. A write in the same tick of the kernel's clock
# would not change the file's time, and so need no journal even with O_SYNC.
send_one_by_one() {
  for _ in $(seq "$1"); do
    echo x
    usleep 30000
  done | ringmq -q --timeout 60s topic produce orders >/dev/null
}

check_open_flags() {
  local descriptor flags is_durable=false
  for descriptor in /proc/"$pid"/fd/*; do
    case $(readlink "$descriptor") in *.log) ;; *) continue ;; esac
    flags=$(awk '$1 == "flags:" { print $2 }' "/proc/$pid/fdinfo/${descriptor##*/}")
    # O_SYNC is O_DSYNC with one more bit.
    [ $((flags & 04000000)) = 0 ] || fail "a segment is open with O_SYNC: $flags"
    if [ $((flags & 050000)) = $((050000)) ]; then is_durable=true; fi
  done
  $is_durable || fail "no segment is open with O_DIRECT and O_DSYNC"
}

check_commands() {
  local type="$1" runtime="$2" disk commands durable
  disk=$(awk -v at="/mnt/$type" '$2 == at { print substr($1, 6) }' /proc/mounts)
  start_name_server
  local names="$pid"
  start_broker "$runtime" "$type" --runtime "$runtime" --namesrv "$NAMESRV_ADDR" --shards 1 --ready-memory-bytes 0
  eventually ringmq -q --timeout 60s topic create orders --queues 1 >/dev/null
  # The log reaches the blocks that were zeroed ahead of it.
  send_one_by_one 60
  sync
  : >$tracing/trace
  echo 1 >$tracing/events/nvme/nvme_setup_cmd/enable
  send_one_by_one $messages
  echo 0 >$tracing/events/nvme/nvme_setup_cmd/enable
  commands=$(grep -c "disk=$disk," $tracing/trace)
  durable=$(grep -c "disk=$disk,.*nvme_cmd_write.*ctrl=0x4000" $tracing/trace || true)
  echo "$type, $runtime: $messages messages took $commands NVMe commands, $durable of them writes with FUA"
  [ "$commands" -le $commands_max ] || fail "more than $commands_max commands: $(grep "disk=$disk," $tracing/trace)"
  # With few writes, the messages were not alone, or not durable.
  [ "$durable" -ge $((messages * 9 / 10)) ] || fail "too few writes with FUA"
  check_open_flags
  stop_server "$pid"
  stop_server "$names"
}

for type in xfs ext4; do
  for runtime in io_uring portable; do check_commands $type $runtime; done
done
