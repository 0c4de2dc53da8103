#!/bin/sh
# Mounts a machine's file systems, and becomes its systemd. machine.py runs this as PID 1 of new namespaces.
#
#   boot.sh BASE DISK SHARE
set -eu
[ $$ = 1 ] || { echo "boot.sh: this must run in new namespaces; use: make machines" >&2; exit 2; }
base=$1
disk=$2
share=$3

# A volatile overlay skips every sync. Otherwise an installation on one machine slows the disk that all share, and `doctor` fails.
# The mark that such a mount leaves matters only after a crash of the host.
rm -rf "$disk/work/work/incompat/volatile"
mount -t overlay overlay -o "volatile,lowerdir=$base,upperdir=$disk/upper,workdir=$disk/work" "$disk/root"
cd "$disk/root"
mkdir -p share
mount --bind "$share" share

# The kernel's settings are the host's, so the machine may only read them.
mount -t proc proc proc
mount --bind -o ro proc/sys proc/sys
mount -t sysfs -o ro sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup

mount -t tmpfs -o mode=755 tmpfs dev
cp -a /dev/null /dev/zero /dev/full /dev/random /dev/urandom /dev/tty dev/
mkdir dev/pts dev/shm
mount -t devpts -o newinstance,ptmxmode=666,gid=5,mode=620 devpts dev/pts
ln -s pts/ptmx dev/ptmx
touch dev/console
mount --bind "$disk/console" dev/console

# These units would act on the host's kernel or devices, or need a terminal or the internet.
for unit in systemd-sysctl.service systemd-binfmt.service systemd-modules-load.service systemd-random-seed.service \
  systemd-pstore.service systemd-journald-audit.socket proc-sys-fs-binfmt_misc.automount dev-hugepages.mount \
  sys-kernel-debug.mount sys-kernel-tracing.mount sys-kernel-config.mount sys-fs-fuse-connections.mount \
  e2scrub_all.timer fstrim.timer console-getty.service getty-static.service apt-daily.timer apt-daily-upgrade.timer; do
  ln -sf /dev/null "etc/systemd/system/$unit"
done

pivot_root . mnt
umount -l /mnt
mount --make-rshared /
exec env -i container=holdfast-machines /usr/bin/setpriv \
  --bounding-set -sys_module,-sys_time,-sys_rawio,-syslog,-audit_control,-audit_read /lib/systemd/systemd
