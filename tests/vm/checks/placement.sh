# shellcheck shell=dash
# Brokers pin their executors to different CPUs, and their buffers are on the NUMA nodes of those.
# shellcheck source=tests/vm/checks/common
. /checks/common

ready_mib=16

# Prints the CPUs of the threads of the process $1 whose names begin with $2.
cpus_of_threads() {
  local task
  for task in /proc/"$1"/task/*; do
    # Other threads inherit an executor's name and CPU.
    case $(cat "$task/comm" 2>/dev/null) in "$2"*) status_field "$task" Cpus_allowed_list ;; esac
  done | sort -u | xargs
}

expect_cpus() {
  local found
  found=$(cpus_of_threads "$2" "$3")
  echo "$1: $3 on CPUs $found"
  [ "$found" = "$4" ] || fail "expected CPUs $4"
}

# Whether the process $1 has at least $3 MiB of anonymous memory on the node $2.
has_memory_on_node() {
  awk -v node="N$2" -v mib="$3" '
    /anon=/ && !/file=/ { for (i = 1; i <= NF; i++) if (split($i, pair, "=") == 2 && pair[1] == node) pages += pair[2] }
    END { exit !(pages >= mib * 256) }' "/proc/$1/numa_maps"
}

doctor_says() {
  ringmq --timeout 60s doctor 2>&1 | tee /tmp/doctor.log | grep "$1"
}

start_name_server
names=$pid
start_broker first xfs --shards 3 --ready-memory-bytes 0 --namesrv "$NAMESRV_ADDR"
first=$pid
expect_cpus first "$first" ringmq-core "0 1 2"
eventually doctor_says "5 of its 8 CPUs run none of its 3 shards"
stop_server "$names"
unset NAMESRV_ADDR

start_broker second ext4 --shards 3 --ready-memory-bytes ${ready_mib}MiB
expect_cpus second "$pid" ringmq-core "3 4 5"
eventually has_memory_on_node "$pid" 0 $ready_mib
eventually has_memory_on_node "$pid" 1 $((2 * ready_mib))
expect_cpus second "$pid" ringmq-memory "0-3 4-7"

# Of the two CPUs that are left, one stays spare.
start_broker third ext4 --shards 2 --ready-memory-bytes 0
expect_cpus third "$pid" ringmq-core "0-7"
stop_server "$pid"

# A broker that is killed leaves its CPUs to the next one.
kill -9 "$first"
wait "$first" 2>/dev/null || true
start_broker third ext4 --ready-memory-bytes 0
expect_cpus third "$pid" ringmq-core "0 1"
