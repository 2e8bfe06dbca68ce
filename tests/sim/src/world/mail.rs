//! Messages through the LUN. The mailboxes are the real ones; this file replaces only their thread.

use super::World;
use super::event::{Fallible, HostEvent};
use luna_node::links::link::Arrival;
use luna_node::links::mailboxes::{Incoming, Mailboxes, Outgoing};

/// The time of one round, including its I/O.
const ROUND_MS: u64 = 50;

impl World {
    pub(crate) fn mail_round(&mut self, host: usize) -> Fallible {
        let round_ms = self.scale.as_ref().and_then(|meter| meter.mail_round_ms).unwrap_or(ROUND_MS);
        let delay_ms = self.paced(round_ms) + self.lun.extra_latency_ms;
        self.later(delay_ms, host, HostEvent::MailRound);
        let now = self.now;
        let may_write = self.has_lease(host) && self.hosts[host].protected_until <= now;
        let has_lun = self.hosts[host].away_until <= now;
        let Some(process) = self.hosts[host].process.as_mut().filter(|_| has_lun) else { return Ok(()) };
        let Some(me) = process.identity else { return Ok(()) };
        let mailboxes = process.mailboxes.get_or_insert_with(|| Mailboxes::new(self.lun.rings.clone(), me));
        let mut silent: Vec<_> = process.peers.iter_mut().filter(|(_, peer)| peer.link.needs_mailbox(now)).collect();
        let ids: Vec<_> = silent.iter().map(|(slot, peer)| (**slot, peer.incarnation)).collect();
        mailboxes.set_peers(&ids);
        if ids.is_empty() {
            return Ok(());
        }
        let outgoing = || silent.iter_mut().map(|(slot, peer)| Outgoing::of((**slot, peer.incarnation), &mut peer.link)).collect();
        mailboxes.write(now, || may_write, outgoing).map_err(|error| format!("mail: {error}"))?;
        let mut received = Vec::new();
        mailboxes.read(now, |_, incoming| received.extend(incoming)).map_err(|error| format!("mail: {error}"))?;
        received.into_iter().try_for_each(|incoming| self.receive_mail(host, incoming))
    }

    fn receive_mail(&mut self, host: usize, Incoming { slot, incarnation, ack, message }: Incoming) -> Fallible {
        let peer = self.hosts[host].process.as_mut().and_then(|process| process.peers.get_mut(&slot));
        let Some(peer) = peer.filter(|peer| peer.incarnation == incarnation) else { return Ok(()) };
        peer.link.acked(ack);
        match message {
            Some((number, payload)) if peer.link.arrived(number) == Arrival::Deliver => self.deliver(host, (slot, incarnation), &payload),
            _ => Ok(()),
        }
    }
}
