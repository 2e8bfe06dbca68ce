//! The messages of `luna notify` as Postfix delivers them, and `luna status --check`.

use anyhow::{Context, ensure};
use luna_tests::copied_machine::tree;
use luna_tests::machine::{Machines, layers};
use luna_tests::{Result, wait_until};
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

const DELAY: Duration = Duration::from_secs(10);
const MAX_WAIT: Duration = Duration::from_mins(3);
/// The package's answers for a host that only delivers to its own users.
const INSTALL_POSTFIX: &str = "
    echo 'postfix postfix/main_mailer_type select Local only' | debconf-set-selections
    DEBIAN_FRONTEND=noninteractive dpkg --force-conflicts --force-overwrite --force-unsafe-io --install /tmp/*.deb
    postconf inet_protocols=ipv4 smtputf8_enable=no
    postfix status || postfix start";

/// Hosts with one volume on `/srv/vms`. The last machine is the storage.
struct Lab {
    machines: Machines,
    layer: PathBuf,
    /// The length of each host's mailbox that has been read.
    read_bytes: Vec<usize>,
}

impl Lab {
    fn start(hosts: usize) -> Result<Option<Self>> {
        let Some((_, layer)) = layers().pop() else {
            luna_prerequisite::missing("the packages in target/hosts", luna_prerequisite::RUN_SETUP);
            return Ok(None);
        };
        let lab = Self { machines: Machines::start(hosts + 1, &layer)?, layer, read_bytes: vec![0; hosts] };
        let address = format!("10.77.0.{}:10809", hosts + 1);
        lab.sh(hosts, &format!("setsid -f luna serve lun --create 1G --listen {address} --allow 10.77.0.0/24 --export lun >log 2>&1"))?;
        lab.until(hosts, &format!("ss -Hltn | grep {address}"))?;
        lab.sh(hosts, &format!("luna mkfs --label vms --slots 4 --undelete off --yes nbd://{address}/lun"))?;
        Ok(Some(lab))
    }

    fn sh(&self, host: usize, script: &str) -> Result<String> {
        Ok(self.machines.all[host].sh(script)?.ok(script)?.out)
    }

    fn until(&self, host: usize, script: &str) -> Result {
        let once = format!("set +o pipefail; {{ {script}; }} || {{ sleep 0.5; false; }}");
        wait_until(script, MAX_WAIT, || self.sh(host, &once).is_ok())
    }

    fn expect_exit(&self, host: usize, command: &str, code: i32, text: &str) -> Result {
        let output = self.machines.all[host].sh(command)?;
        ensure!(
            output.code == code && (output.out.contains(text) || output.err.contains(text)),
            "{command} should say '{text}': {output:?}"
        );
        Ok(())
    }

    fn mount(&self, host: usize) -> Result {
        let line = format!("nbd://10.77.0.{}:10809/lun /srv/vms luna _netdev 0 0", self.machines.all.len());
        self.sh(host, &format!("mkdir -p /srv/vms /mnt/backup; echo {line} >/etc/fstab; mount /srv/vms")).map(drop)
    }

    fn start_service(&self, host: usize) -> Result {
        self.sh(host, &format!("setsid -f luna notify --serve --delay {}s >>/run/luna/notify.log 2>&1", DELAY.as_secs())).map(drop)
    }

    fn install_postfix(&self, host: usize) -> Result {
        for entry in fs::read_dir(tree().join("target/hosts/postfix")).context("run tests/hosts/setup.sh")? {
            let entry = entry?;
            if entry.file_type()?.is_file() {
                fs::copy(entry.path(), self.machines.all[host].path("/tmp").join(entry.file_name()))?;
            }
        }
        self.sh(host, INSTALL_POSTFIX).map(drop)
    }

    fn boot(&self, host: usize) -> Result {
        self.install_postfix(host)?;
        self.mount(host)?;
        self.start_service(host)
    }

    /// The messages that have arrived on any host since the last call, with their folded lines joined.
    fn new_mail(&mut self) -> Vec<String> {
        let mut messages = Vec::new();
        for (machine, read_bytes) in self.machines.all.iter().zip(&mut self.read_bytes) {
            let mailbox = fs::read_to_string(machine.path("/var/mail/root")).unwrap_or_default();
            if mailbox.len() > *read_bytes && mailbox.ends_with("\n\n") {
                let new = mailbox[*read_bytes..].replace("=\n", "").replace("\n\t", " ");
                messages.extend(new.split("\n\nFrom ").map(String::from));
                *read_bytes = mailbox.len();
            }
        }
        messages
    }

    /// Exactly one message has arrived, with this subject and these words. A duplicate gets half a delay to arrive, and fails the next call
    /// if it is later.
    fn expect_message(&mut self, subject: &str, words: &str) -> Result {
        let mut messages = Vec::new();
        wait_until(subject, MAX_WAIT, || {
            messages = self.new_mail();
            !messages.is_empty()
        })?;
        std::thread::sleep(DELAY / 2);
        messages.extend(self.new_mail());
        eprintln!("{}", messages.join("\n"));
        let is_expected = |message: &String| message.contains(&format!("\nSubject: {subject}")) && message.contains(words);
        ensure!(matches!(&messages[..], [only] if is_expected(only)), "expected '{subject}' with '{words}', and nothing else");
        Ok(())
    }

    fn expect_silence(&mut self) -> Result {
        std::thread::sleep(2 * DELAY);
        let messages = self.new_mail();
        ensure!(messages.is_empty(), "{}", messages.join("\n"));
        Ok(())
    }

    fn start_three() -> Result<Option<Self>> {
        let Some(lab) = Self::start(3)? else { return Ok(None) };
        for host in 0..3 {
            lab.boot(host)?;
        }
        lab.until(0, "test $(ls /srv/vms/.luna-protect/notifier.* | wc -l) = 3")?;
        Ok(Some(lab))
    }

    fn finish(mut self) -> Result {
        self.expect_silence()?;
        for host in 0..self.read_bytes.len() {
            self.sh(host, "luna umount /srv/vms")?;
        }
        self.machines.dismiss();
        Ok(())
    }
}

#[test]
fn a_filling_volume_and_a_failed_backup_each_give_one_message_and_one_all_clear() -> Result {
    let Some(mut lab) = Lab::start_three()? else { return Ok(()) };
    lab.sh(1, "fallocate -l $(($(stat -f -c '%a * %S' /srv/vms) * 9 / 10)) /srv/vms/filler")?;
    lab.expect_message("Luna vms: The volume is nearly full", "luna help low-space")?;
    // Neither a new service nor another reporter repeats it.
    lab.sh(0, "pkill -f '^luna notify'")?;
    lab.start_service(0)?;
    lab.expect_silence()?;
    lab.sh(0, "luna umount /srv/vms; : >/etc/fstab")?;
    lab.expect_silence()?;
    lab.sh(1, "rm /srv/vms/filler")?;
    lab.expect_message("Luna vms: Resolved: The volume is nearly full", "OK: vms, 2 hosts")?;
    lab.mount(0)?;

    // The next host takes over from a reporter whose mail does not leave.
    lab.until(0, "! luna doctor /srv/vms | grep notify:")?;
    lab.sh(0, "mount --bind /bin/false /usr/sbin/sendmail")?;
    lab.sh(2, "mount -t tmpfs share /mnt/backup; mkdir /srv/vms/web; head -c 1M /dev/urandom >/srv/vms/web/disk.raw")?;
    lab.sh(2, "luna protect /srv/vms --backup /mnt/backup --run; setsid -f luna protect --serve >/run/luna/protect.log 2>&1")?;
    lab.sh(2, "mount -o remount,ro /mnt/backup; head -c 1M /dev/urandom >/srv/vms/web/disk.raw; ! luna protect /srv/vms --now")?;
    lab.expect_message("Luna vms: ", "web")?;
    lab.sh(2, "mount -o remount,rw /mnt/backup; luna protect /srv/vms --now")?;
    lab.expect_message("Luna vms: Resolved: ", "OK: vms, 3 hosts")?;
    lab.finish()
}

#[test]
fn a_lost_lun_and_a_dead_host_each_give_one_message_and_one_all_clear() -> Result {
    const STORAGE: usize = 3;
    const RULE: &str = "to 10.77.0.4 ipproto tcp dport 10809 blackhole";
    let Some(mut lab) = Lab::start_three()? else { return Ok(()) };
    // A slow host must not be evicted before its LUN has returned.
    lab.sh(0, "luna tune /srv/vms lease=120s")?;
    lab.sh(2, &format!("ip rule add {RULE}"))?;
    lab.expect_message("Luna vms on hostc: ", "luna help lun-")?;
    lab.sh(2, &format!("ip rule del {RULE}"))?;
    lab.expect_message("Luna vms on hostc: Resolved: ", "OK: vms, 3 hosts")?;

    lab.sh(STORAGE, "pkill -STOP -f '^luna serve'")?;
    lab.expect_message("Luna vms on hosta: ", "luna help lun-")?;
    lab.sh(STORAGE, "pkill -CONT -f '^luna serve'")?;
    lab.expect_message("Luna vms on hosta: Resolved: ", "OK: vms, 3 hosts")?;

    // This is the host that has reported for the cluster so far.
    lab.sh(0, "luna tune /srv/vms lease=default")?;
    lab.machines.net.cut(0)?;
    lab.machines.all[0].power_off()?;
    lab.expect_message("Luna vms: ", "hosta")?;
    lab.until(1, "luna status /srv/vms | grep 'luna help missing'")?;
    lab.machines.power_on(0, &lab.layer)?;
    lab.machines.net.heal(0)?;
    lab.read_bytes[0] = 0;
    lab.boot(0)?;
    lab.expect_message("Luna vms: Resolved: ", "OK: vms, 3 hosts")?;
    lab.finish()
}

#[test]
fn a_message_waits_until_its_program_works_and_the_doctor_says_why() -> Result {
    let Some(lab) = Lab::start(1)? else { return Ok(()) };
    lab.mount(0)?;
    lab.sh(0, "rm -f /usr/sbin/sendmail")?;
    lab.expect_exit(0, "luna notify --test", 1, "this host has no sendmail")?;
    lab.expect_exit(0, "luna doctor /srv/vms", 0, "luna-notify is not running")?;
    lab.expect_exit(0, "luna tune /srv/vms notify=/opt/page", 1, "this host has no program /opt/page")?;

    let program =
        "#!/bin/sh\ntest -e /opt/online || { echo no signal >&2; exit 1; }\n{ echo \"$LUNA_HEALTH $LUNA_EVENT $1\"; cat; } >>/opt/pages\n";
    fs::write(lab.machines.all[0].path("/opt/page"), program)?;
    lab.sh(0, "chmod +x /opt/page; luna tune /srv/vms notify=/opt/page")?;
    lab.start_service(0)?;
    lab.until(0, "! luna doctor /srv/vms | grep notify:")?;
    lab.until(0, "grep vms /var/lib/luna/monitoring/*.notify")?;
    lab.sh(0, "luna umount /srv/vms")?;
    lab.until(0, "grep 'cannot send a message.*no signal' /run/luna/notify.log")?;
    lab.mount(0)?;
    lab.expect_exit(0, "luna doctor /srv/vms", 0, "no signal")?;
    lab.sh(0, "pkill -f '^luna notify'; touch /opt/online")?;
    lab.start_service(0)?;
    lab.until(0, "grep Resolved /opt/pages && ! luna doctor /srv/vms | grep notify:")?;
    let subjects = lab.sh(0, "luna notify --test >/dev/null; sed -n 's/ Luna vms on hosta: .*//p' /opt/pages")?;
    ensure!(subjects == "STOPPED problem\nOK resolved\nOK test\n", "{}", lab.sh(0, "cat /opt/pages")?);

    // The advice for a volume that is not needed any more ends the problem, and the watch.
    lab.sh(0, ": >/opt/pages; luna umount /srv/vms")?;
    lab.until(0, "grep 'not mounted' /opt/pages")?;
    lab.sh(0, ": >/etc/fstab")?;
    lab.until(0, "grep 'no longer watches' /opt/pages && ! ls /var/lib/luna/monitoring/*.notify")?;
    lab.mount(0)?;
    lab.finish()
}

#[test]
fn the_check_exits_as_a_nagios_plugin() -> Result {
    const CHECK: &str = "luna status --check";
    let Some(lab) = Lab::start(1)? else { return Ok(()) };
    lab.expect_exit(0, CHECK, 3, "LUNA UNKNOWN - ")?;
    lab.mount(0)?;
    lab.expect_exit(0, CHECK, 0, "LUNA OK - vms, 1 host, ")?;
    lab.expect_exit(0, "luna status --check --no-such-option", 3, "--no-such-option")?;
    lab.sh(0, "fallocate -l $(($(stat -f -c '%a * %S' /srv/vms) * 9 / 10)) /srv/vms/filler")?;
    lab.expect_exit(0, CHECK, 1, "LUNA WARNING - vms is DEGRADED: ")?;
    ensure!(lab.sh(0, &format!("{CHECK} || true"))?.lines().count() == 1);
    lab.sh(0, "luna tune /srv/vms low_space=5%")?;
    lab.expect_exit(0, CHECK, 0, " | 'vms free'=")?;
    lab.sh(0, "luna umount /srv/vms")?;
    lab.expect_exit(0, CHECK, 2, "LUNA CRITICAL - ")?;
    lab.machines.dismiss();
    Ok(())
}
