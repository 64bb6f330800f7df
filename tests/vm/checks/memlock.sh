# shellcheck shell=dash
# No limit of locked memory raises the resident memory of an empty broker by more than a tenth.
# shellcheck source=tests/vm/checks/common
. /checks/common

limits_kib="unlimited 8192 65536"
if [ "$TEST_SCALE" -gt 1 ]; then limits_kib="$limits_kib 4096 16384 131072 524288"; fi

# Otherwise each stack and heap is a huge page or not, by the chance of its address.
echo madvise >/sys/kernel/mm/transparent_hugepage/enabled

for memlock_kib in $limits_kib; do
  # Memory that is taken in the background after the start would blur the difference.
  start_broker "memlock-$memlock_kib" ext4 --runtime io_uring --shards 8 --cores 8 --ready-memory-bytes 0 \
    --zero-ahead-bytes 0
  ! grep 'executors instead of' "/tmp/memlock-$memlock_kib.log" || fail "the limit allows too few executors"
  peak_kib=$(status_field "/proc/$pid" VmHWM)
  echo "ulimit -l $memlock_kib: at most $peak_kib KiB were resident"
  : "${unlimited_kib:=$peak_kib}"
  [ "$peak_kib" -le $((unlimited_kib * 11 / 10)) ] || fail "that is over a tenth more than without a limit"
  kill -9 "$pid"
  wait "$pid" 2>/dev/null || true
done
