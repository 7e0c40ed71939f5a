//! A guest with the kernel's servers for NFS and SMB.

use anyhow::Result;
use qemu::Guest;
use qemu::guest_checks::MINUTE;

/// Has characters with a meaning in a URL and in the options of a mount.
pub const SMB_PASSWORD: &str = "s3cret,/@%41";

/// Only `/data/nas/open` is writable, because the exports map root to nobody. The paths of NFS 4 lack `/data`, so a
/// path with `/data` makes the client fall back to NFS 3.
const START_SERVERS: &str = r"
mkdir -p /data/nas/open /data/nas/closed /var/lib/nfs /etc/ksmbd /run/rpcbind
chmod 777 /data/nas/open
echo shared >/data/nas/open/file
touch /var/lib/nfs/etab /var/lib/nfs/rmtab
mount -t nfsd nfsd /proc/fs/nfsd
rpcbind
exportfs -i -o rw,fsid=0,no_subtree_check '*:/data'
exportfs -i -o rw,no_subtree_check '*:/data/nas/open' '*:/data/nas/closed'
rpc.mountd
rpc.nfsd --grace-time 10
printf '[share]\npath = /data/nas/open\nread only = no\n' >/etc/ksmbd/ksmbd.conf
ksmbd.adduser --add --password $1 root
ksmbd.adduser --add --password secret daemon
modprobe ksmbd
ksmbd.mountd
";

const FSTAB: &str = "\
nas.local:/nas/open /mnt/1 nfs defaults,nofail 0 0
10.9.0.9:/nas/open /mnt/2 nfs4 _netdev,nofail 0 0
nas.local:/data/nas/open /mnt/3 nfs nofail 0 0
10.9.0.9:/nas/open /mnt/4 nfs nofail,vers=4.1,addr=10.9.0.9 0 0
//10.9.0.9/share /mnt/5 cifs credentials=/root/login,nofail 0 0
//nas.local/share /mnt/6 cifs username=daemon,password=secret,nofail 0 0
//10.9.0.9/share /mnt/my-7 cifs username=daemon,password=secret,nofail 0 0";

pub fn start_servers(nas: &mut Guest) -> Result<()> {
    nas.run_successfully(&format!("cat >/run/servers <<'E'{START_SERVERS}E"), MINUTE)?;
    nas.run_successfully(&format!("bash -e /run/servers {SMB_PASSWORD}"), 5 * MINUTE).map(drop)
}

pub fn write_fstab(card: &mut Guest) -> Result<()> {
    card.write_file("/root/login", &format!("username=root\npassword={SMB_PASSWORD}"))?;
    card.write_file("/etc/fstab", FSTAB)
}

pub fn wait_for_failed_mounts(card: &mut Guest) -> Result<()> {
    card.wait_for_success("test $(systemctl show -P NRestarts bramble-shares) -gt 0", 15 * MINUTE).map(drop)
}

pub fn check_fstab_is_mounted(card: &mut Guest) -> Result<()> {
    card.wait_for_count("cat /mnt/*/file | grep -c shared", FSTAB.lines().count(), 10 * MINUTE)?;
    card.run_successfully("! pgrep -x 'rpcbind|rpc[.].*'", MINUTE)?;
    // The default for NFS 3 must not turn off the locks of NFS 4.
    card.run_successfully("findmnt -no OPTIONS /mnt/1 | grep 'vers=4.*local_lock=none'", MINUTE).map(drop)
}
