//! Connects the deletion of disk images to the cluster: the file system learns the setting `undelete`, and its events reach the membership log.

use crate::reports::history::tell;
use crate::state::MountState;
use luna_format::cluster::{EVENT_DEFRAG_FAILED, EVENT_IMAGE_DELETED, EVENT_IMAGES_DELETED, EVENT_RETAINED_FREED, IMAGE_CAUSE_SHIFT};
use luna_fs::volume::ImageEvent;
use std::time::{Duration, Instant};

/// How long an unmount waits for its last events to be recorded.
const MAX_FLUSH_WAIT: Duration = Duration::from_secs(2);
const PAUSE: Duration = Duration::from_millis(10);

/// Tells the file system how long deleted images are retained.
pub(crate) fn follow_retention(mount: &MountState) {
    if let Some(volume) = mount.volume() {
        let seconds = mount.host.inspect(|c, _, _| c.retention_seconds());
        volume.retention().configure(Duration::from_secs(seconds.into()), &mount.options.name);
    }
}

/// Queues the new events for the membership log. Returns whether there were any.
pub(crate) fn report(mount: &MountState, is_last: bool) -> bool {
    let events = mount.volume().map_or_default(|volume| volume.take_image_events(is_last));
    for event in &events {
        match event {
            ImageEvent::Deleted { path, bytes, cause } => {
                tell(mount, EVENT_IMAGE_DELETED, bytes | (*cause as u64) << IMAGE_CAUSE_SHIFT, path, "a disk image was deleted");
            }
            ImageEvent::DefragFailed { path, offset, .. } => {
                tell(mount, EVENT_DEFRAG_FAILED, *offset, path, "an image could not be defragmented")
            }
            ImageEvent::MoreDeleted(count) => tell(mount, EVENT_IMAGES_DELETED, *count, "", "more disk images were deleted"),
            ImageEvent::FreedEarly { path } => tell(mount, EVENT_RETAINED_FREED, 0, path, "a retained image was freed early"),
        }
    }
    !events.is_empty()
}

/// Records the remaining events before this host leaves, because its LEAVE record would overtake them.
pub(crate) fn flush(mount: &MountState) {
    let started = Instant::now();
    let is_queued = || mount.host.gate().is_open() && mount.host.inspect(|c, _, _| c.has_queued_events());
    let mut is_pending = report(mount, true) || is_queued();
    while is_pending && started.elapsed() < MAX_FLUSH_WAIT {
        std::thread::sleep(PAUSE);
        is_pending = is_queued();
    }
}
