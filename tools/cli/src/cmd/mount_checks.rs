//! The checks of mount options that need neither the LUN nor the mount point. `luna mount` and `luna doctor` both run them.

use crate::mount_options::Settings;
use anyhow::{Context, Result, ensure};

/// Fails if this host cannot mount `lun` with these settings.
pub(super) fn check(lun: &str, settings: &Settings) -> Result<()> {
    ensure!(!settings.bind, "the option 'bind' needs no LUN; use 'mount --bind DIR NEW_DIR'");
    let name = settings.name.as_deref().unwrap_or_default();
    ensure!(!name.is_empty() && name.len() <= 63, "invalid host name '{name}': it must be 1 to 63 bytes long; choose one with --name");
    ensure!(
        !name.chars().any(|c| c.is_control() || c.is_whitespace() || c == '#'),
        "invalid host name '{name}': it contains a space, a control character or '#'; choose one with --name"
    );
    if let Some(program) = &settings.fence_cmd {
        ensure!(program.is_absolute(), "fence_cmd={}: specify the absolute path of a program", program.display());
        ensure!(program.is_file(), "fence_cmd={}: there is no such program", program.display());
    }
    if let Some(socket) = &settings.fence_qmp {
        let shown = socket.display();
        ensure!(
            socket.is_absolute() && socket.exists(),
            "fence_qmp={shown}: specify the absolute path of a qemu-storage-daemon's QMP socket"
        );
        ensure!(lun.starts_with("nbd"), "fence_qmp={shown}: the LUN must be an NBD export of that qemu-storage-daemon");
    }
    if let Some(listen) = &settings.listen {
        crate::values::cluster_address(listen).with_context(|| format!("--listen {listen}"))?;
    }
    Ok(())
}
