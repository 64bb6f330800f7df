# Process 1 of a host on which the Debian package was just installed. It runs in mount and PID namespaces of its
# own, and all that it changes is in memory.
#
#   sh boot.sh EMPTY_FOLDER PROGRAMS REPOSITORY HOSTS_FILE
set -eu
[ $$ = 1 ]
memory=$1 programs=$2 repository=$3
mount -t tmpfs tmpfs "$memory"
for folder in /etc /usr/bin; do
  mkdir -p "$memory/upper$folder" "$memory/work$folder"
  mount -t overlay overlay -o "lowerdir=$folder,upperdir=$memory/upper$folder,workdir=$memory/work$folder" $folder
done
for folder in /run /var/log; do
  mount -t tmpfs -o mode=755 tmpfs $folder
done

rm -rf /etc/hosts /etc/ringmq /usr/bin/ringmq* /usr/bin/systemctl
printf %s "$4" >/etc/hosts
for program in ringmq ringmq-broker ringmq-namesrv ringmq-gateway; do
  touch /usr/bin/$program
  mount --bind -o ro "$programs/$program" /usr/bin/$program
done
install "$repository/tests/tests/faults/secure_cluster/systemctl.sh" /usr/bin/systemctl
install -d /etc/ringmq /run/units
cp "$repository"/deploy/systemd/*.service /run/units
sh "$repository/deploy/debian/postinst"
# Last, because the repository may be there.
mount -t tmpfs -o mode=755 tmpfs /var/lib

echo booted
# Every process of the host ends with this one, and this one with the test.
exec cat
