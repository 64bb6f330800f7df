# shellcheck shell=dash
# The Helm chart on a Kubernetes node, installed as docs/operating/kubernetes.md says, with Pod Security `restricted`.
# The node has one CPU, so the pods request less, and replicas share it.
# shellcheck source=tests/vm/checks/common
. /checks/common
# shellcheck source=tests/vm/checks/kubernetes-node
. /checks/kubernetes-node

# Creates the namespace $1, and makes it the current one.
use_namespace() {
  kubectl create namespace "$1"
  kubectl label namespace "$1" pod-security.kubernetes.io/enforce=restricted
  kubectl config set-context --current --namespace "$1"
  sent=0
}

install_chart() {
  helm install mq $files/chart --set image=localhost/ringmq --set brokers.resources.requests.cpu=50m --wait --timeout 10m "$@" >/dev/null
  kubectl get pods
}

in_cluster() {
  kubectl exec -i mq-names-0 -- ringmq -q "$@"
}

# Whether `cluster status` has $1 rows that match $2.
has_brokers() {
  sleep 3
  [ "$(in_cluster cluster status </dev/null 2>/dev/null | grep -cE "$2")" = "$1" ]
}

send() {
  seq $((sent + 1)) $((sent + 500)) | in_cluster topic produce orders
  sent=$((sent + 500))
}

# $1 is what has happened to the messages.
check_messages() {
  in_cluster topic consume orders </dev/null | sort -n >/tmp/consumed
  seq $sent | cmp - /tmp/consumed
  echo "$sent messages have survived $1"
}

# Changes a setting of the brokers, which replaces their pods one by one.
upgrade_chart() {
  helm upgrade mq $files/chart --reuse-values --set brokers.environment.RINGMQ_RETENTION=24h --wait --timeout 10m >/dev/null
  kubectl get pods
}

check_default_values() {
  use_namespace trial
  install_chart
  eventually has_brokers 2 ' ok '
  in_cluster topic create orders </dev/null
  send
  # shellcheck disable=SC2046 # There are two brokers.
  kill -9 $(pidof ringmq-broker)
  kubectl wait pods -l app=mq-brokers --for 'jsonpath={.status.containerStatuses[0].restartCount}=1' --timeout 5m
  eventually has_brokers 2 ' ok '
  send
  upgrade_chart
  has_brokers 2 ' ok ' || fail "a broker is ready, but drained or unreachable"
  kubectl logs mq-brokers-0 | grep -q 'undrain broker mq-brokers-0' || fail "the pod's hooks have not run"
  send
  check_messages "kill -9 and a rolling upgrade"
  helm uninstall mq
}

create_secrets() {
  cd /tmp || exit
  ringmq generate certificates tls --host "*.mq-names.$domain" --host "*.mq-replicas.$domain" --host "*.mq-brokers.$domain" \
    --host "mq-names.$domain" --host "mq-gateway.$domain" --host "mq-dashboard.$domain" >/dev/null
  ringmq generate cluster-key cluster.key >/dev/null
  cat /proc/sys/kernel/random/uuid >admin.password
  kubectl create secret generic ringmq-tls --from-file tls.crt=tls/server.pem --from-file tls.key=tls/server.key --from-file ca.crt=tls/ca.pem
  kubectl create secret generic ringmq-cluster-key --from-file cluster.key
  kubectl create secret generic ringmq-admin --from-literal username=admin --from-file password=admin.password
}

# Requests the path $3 from the port $2 of the Service $1, through kube-proxy. The other arguments are for curl.
request() {
  local host="$1.$domain:$2" path="$3" service_address
  service_address=$(kubectl get service "$1" -o 'jsonpath={.spec.clusterIP}')
  shift 3
  curl -fsSL -o /dev/null --max-time 60 --cacert /tmp/tls/ca.pem --resolve "$host:$service_address" "$@" "https://$host$path"
}

install_production_values() {
  domain=messaging.svc.cluster.local
  use_namespace messaging
  create_secrets
  install_chart -f $files/chart/values-production.yaml --wait-for-jobs --set antiAffinity.required=false \
    --set gateway.resources.requests.cpu=50m --set gateway.httpApi=true
  in_cluster topic create orders --queues 1 --broker broker-a --fixed </dev/null
  send
  sent=$((sent + 1))
  request mq-gateway 8083 /v1/topics/orders/messages -u "admin:$(cat admin.password)" -d $sent
  request mq-dashboard 8082 /
}

start_node
check_default_values
install_production_values
