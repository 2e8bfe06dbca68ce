//! The option `--wait`.

use clap::Args;
use luna_client::lun_check;

/// What to do while the LUN is unreachable.
#[derive(Debug, Clone, Copy, Args)]
pub struct Patience {
    /// If the LUN is unreachable, wait for it instead of failing; press Ctrl-C to stop waiting
    #[arg(long)]
    pub wait: bool,
}

impl From<Patience> for lun_check::Patience {
    fn from(option: Patience) -> Self {
        Self { wait: option.wait }
    }
}
