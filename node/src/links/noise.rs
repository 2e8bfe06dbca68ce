//! Authentication and encryption of the TCP connections between hosts: the Noise handshake and the encrypted records after it
//! (`docs/internals/decisions.md`, 10).
//!
//! The protocol is `Noise_XXpsk0_25519_ChaChaPoly_BLAKE2s`. The pre-shared key is derived from the secret on the LUN and the id of the
//! volume, so the first message proves that the caller can read the LUN. Each process also has a static key pair. The public key is in its
//! heartbeat, and `peers` compares it. So a host that acts as a slot and incarnation has proved that it can *write* that heartbeat. The
//! third message proves that the handshake is not a recording.
//!
//! ```text
//! caller                                               listener
//! "luna-lnk" wire(4) zero(4) volume(16)     ──────>    not encrypted: only for clear error messages
//! len(2) psk, e, {Hello}                    ──────>    the caller knows the secret, and names the slot that it wants
//!                                           <──────    "luna-lnk" wire(4) status(4)
//!                                           <──────    len(2) e, ee, {s}, es, {Hello}
//! len(2) {s}, se                            ──────>    the caller owns its static key, and this is not a recording
//!                                           <──────    first record, when the listener has read the caller's heartbeat: Ack
//! len(2) {up to 65,519 bytes}              <─────>     records: the byte stream of the frames in `wire`
//! ```
//!
//! Invariants: only the preamble and the reply to it are not encrypted. No length from the network leads to an allocation beyond a fixed
//! buffer. A [`Sealer`] uses each nonce once, and its owner must send the records in that order. The first 12 bytes of preamble and reply
//! never change: with them, both sides compare the wire versions that they support, and without a common one the connection ends.

mod blocking;

pub use blocking::{accept_handshake, dial};

use crate::links::refusal::{Reason, Refused};
use crate::links::wire::{self, Hello, WIRE};
use luna_cluster::WireVersions;
use luna_format::VolumeId;
use snow::params::{HashChoice, NoiseParams};
use snow::resolvers::{CryptoResolver, DefaultResolver};
use snow::{Builder, HandshakeState, StatelessTransportState};
use std::io;
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

const SUITE: &str = "Noise_XXpsk0_25519_ChaChaPoly_BLAKE2s";
/// First bytes from both sides.
const MAGIC: [u8; 8] = *b"luna-lnk";
/// Bytes of the preamble: magic, version, zero, volume.
const PREAMBLE: usize = 32;
/// Bytes of the reply to it: magic, version, status.
const ANSWER: usize = 16;
/// Leading bytes of both that are the same in every version of Luna: magic and version.
const COMMON: usize = 12;
/// Longest handshake message.
const HANDSHAKE_MAX: usize = 512;
/// Bytes that encryption adds to a record.
const TAG: usize = 16;
/// Longest record, encrypted and plain.
const RECORD_MAX: usize = 65_535;
const RECORD_PLAIN: usize = RECORD_MAX - TAG;
/// Values of the status.
const GO_ON: u32 = 0;
const OTHER_VERSION: u32 = 1;
const OTHER_VOLUME: u32 = 2;

/// Public static key of a process.
pub type LinkKey = [u8; 32];

/// The keys of this process: the pre-shared key of the cluster and its own static key pair. They must never be printed.
pub struct Keys {
    volume: VolumeId,
    psk: [u8; 32],
    private: [u8; 32],
    public: LinkKey,
    wire: WireVersions,
}

impl Keys {
    /// Derives the pre-shared key from the secret on the LUN, and generates a static key pair.
    pub fn new(volume: VolumeId, secret: &[u8; 32]) -> io::Result<Self> {
        let pair = Builder::new(suite()?).generate_keypair().map_err(io::Error::other)?;
        let key = |v: Vec<u8>| <[u8; 32]>::try_from(v).map_err(|_| io::Error::other("a key has the wrong length"));
        Ok(Self { volume, psk: derive(&volume, secret)?, private: key(pair.private)?, public: key(pair.public)?, wire: WIRE })
    }

    /// The same keys with other supported wire versions, for tests.
    #[cfg(test)]
    fn with_wire(self, wire: WireVersions) -> Self {
        Self { wire, ..self }
    }

    /// The public key to write into this host's heartbeat.
    pub fn public(&self) -> &LinkKey {
        &self.public
    }

    /// The volume whose hosts can connect with these keys.
    pub fn volume(&self) -> VolumeId {
        self.volume
    }

    fn preamble(&self) -> [u8; PREAMBLE] {
        let mut out = [0; PREAMBLE];
        out[..8].copy_from_slice(&MAGIC);
        out[8..12].copy_from_slice(&wire::encode_versions(self.wire).to_le_bytes());
        out[16..].copy_from_slice(&self.volume);
        out
    }

    /// Starts a handshake. The preamble is its prologue, so the handshake fails if the preamble was changed on the way.
    fn begin(&self, initiator: bool, preamble: &[u8; PREAMBLE]) -> Result<HandshakeState, Refused> {
        let made = || {
            let b = Builder::new(SUITE.parse()?).prologue(preamble)?.psk(0, &self.psk)?.local_private_key(&self.private)?;
            if initiator { b.build_initiator() } else { b.build_responder() }
        };
        made().map_err(local_error)
    }
}

fn suite() -> io::Result<NoiseParams> {
    SUITE.parse().map_err(|e: snow::Error| io::Error::other(e))
}

/// HMAC-BLAKE2s of the purpose and the volume id, with the secret as the key.
fn derive(volume: &VolumeId, secret: &[u8; 32]) -> io::Result<[u8; 32]> {
    let missing = || io::Error::other("BLAKE2s is missing in this build");
    let mut hash = DefaultResolver.resolve_hash(&HashChoice::Blake2s).ok_or_else(missing)?;
    let mut text = b"luna link psk 1 ".to_vec();
    text.extend_from_slice(volume);
    let mut out = [0; 32];
    hash.hmac(secret, &text, &mut out);
    Ok(out)
}

/// An error on this host, for example of its random number generator; the peer did nothing wrong.
fn local_error(e: snow::Error) -> Refused {
    Refused::new(Reason::Closed, format!("this host cannot make a Noise handshake: {e}"))
}

/// A finished handshake.
pub struct SecureSession {
    /// What the peer claims to be. Proved only if `key` is in the heartbeat of that slot and incarnation.
    pub theirs: Hello,
    /// The public key that the peer has proved to own.
    pub key: LinkKey,
    /// Encrypts what is sent.
    pub seal: Sealer,
    /// Decrypts what is received.
    pub open: Opener,
}

/// The caller's side of the handshake. `check` may reject the peer: it gets what the peer claims to be, and the key that the peer owns.
pub async fn dial_async(
    keys: &Keys,
    s: &mut (impl AsyncRead + AsyncWrite + Unpin),
    mine: &Hello,
    check: impl FnOnce(&Hello, &LinkKey) -> Result<(), Refused>,
) -> Result<SecureSession, Refused> {
    let preamble = keys.preamble();
    let mut noise = keys.begin(true, &preamble)?;
    let mut out = preamble.to_vec();
    push(&mut noise, &pack(mine)?, &mut out)?;
    s.write_all(&out).await?;
    let mut answer = [0; ANSWER];
    s.read_exact(&mut answer).await?;
    read_answer(keys.wire, &answer)?;
    let theirs = pull(&mut noise, s).await?;
    let key = remote_key(&noise)?;
    let theirs = unpack(keys, &theirs)?;
    // before the third message, which contains this host's public key: a wrong peer must not get it
    check(&theirs, &key)?;
    let mut out = Vec::new();
    push(&mut noise, &[], &mut out)?;
    s.write_all(&out).await?;
    finish(noise, theirs, key)
}

/// An incoming handshake after its first message. The caller knows the secret, or replays a recording.
pub struct IncomingHandshake {
    noise: HandshakeState,
    /// What the caller claims to be, and which slot it wants. Not proved yet.
    pub claim: Hello,
    wire: WireVersions,
}

/// Reads the preamble and the first message of an incoming handshake. Waits for `turn` before the arithmetic, which each caller can cause
/// that knows the id of the volume.
pub async fn hear_async(
    keys: &Keys,
    s: &mut (impl AsyncRead + AsyncWrite + Unpin),
    turn: impl Future<Output = ()>,
) -> Result<IncomingHandshake, Refused> {
    let mut preamble = [0; PREAMBLE];
    s.read_exact(&mut preamble[..COMMON]).await?;
    if preamble[..8] != MAGIC {
        return Err(Refused::new(Reason::NotLuna, "the caller does not use Luna's protocol"));
    }
    let theirs = wire::decode_versions(le32(&preamble[8..12]));
    if !theirs.meets(keys.wire) {
        reject(s, keys.wire, OTHER_VERSION).await;
        return Err(versions(theirs, keys.wire));
    }
    s.read_exact(&mut preamble[COMMON..]).await?;
    if preamble[COMMON..] != keys.preamble()[COMMON..] {
        reject(s, keys.wire, OTHER_VOLUME).await;
        return Err(Refused::new(Reason::Volume, "the caller wants another volume"));
    }
    turn.await;
    let mut noise = keys.begin(false, &preamble)?;
    let claim = pull(&mut noise, s).await?;
    Ok(IncomingHandshake { noise, claim: unpack(keys, &claim)?, wire: keys.wire })
}

impl IncomingHandshake {
    /// Replies with `mine` and waits for the third message, which proves that the caller is not a recording.
    pub async fn answer_async(mut self, s: &mut (impl AsyncRead + AsyncWrite + Unpin), mine: &Hello) -> Result<SecureSession, Refused> {
        let mut out = answer_of(self.wire, GO_ON).to_vec();
        push(&mut self.noise, &pack(mine)?, &mut out)?;
        s.write_all(&out).await?;
        pull(&mut self.noise, s).await?;
        let key = remote_key(&self.noise)?;
        finish(self.noise, self.claim, key)
    }
}

fn le32(b: &[u8]) -> u32 {
    b.iter().rev().fold(0, |n, x| n << 8 | u32::from(*x))
}

/// The error for two hosts without a common wire version.
pub(crate) fn versions(theirs: WireVersions, mine: WireVersions) -> Refused {
    let older = if theirs.max < mine.max { "there" } else { "here" };
    Refused::new(Reason::Version, format!("the peer supports {theirs}, this host {mine}: install the newer Luna {older}"))
}

fn answer_of(wire: WireVersions, status: u32) -> [u8; ANSWER] {
    let mut out = [0; ANSWER];
    out[..8].copy_from_slice(&MAGIC);
    out[8..12].copy_from_slice(&wire::encode_versions(wire).to_le_bytes());
    out[12..].copy_from_slice(&status.to_le_bytes());
    out
}

/// Sends the reason to the caller. Then reads what the caller has sent: closing a socket with unread data resets the connection, and the
/// reply could be lost.
async fn reject(s: &mut (impl AsyncRead + AsyncWrite + Unpin), wire: WireVersions, status: u32) {
    if s.write_all(&answer_of(wire, status)).await.is_ok() {
        let _ = s.take((PREAMBLE + 2 + HANDSHAKE_MAX) as u64).read_to_end(&mut Vec::new()).await;
    }
}

fn read_answer(mine: WireVersions, a: &[u8; ANSWER]) -> Result<(), Refused> {
    if a[..8] != MAGIC {
        return Err(Refused::new(Reason::NotLuna, "the server at this address is not Luna"));
    }
    let theirs = wire::decode_versions(le32(&a[8..12]));
    if !theirs.meets(mine) {
        return Err(versions(theirs, mine));
    }
    match le32(&a[12..]) {
        GO_ON => Ok(()),
        OTHER_VOLUME => Err(Refused::new(Reason::Volume, "the host at this address serves another volume")),
        status => Err(Refused::new(Reason::Secret, format!("the host at this address rejects the connection with status {status}"))),
    }
}

fn pack(h: &Hello) -> Result<Vec<u8>, Refused> {
    postcard::to_vec(h).map_err(|e| Refused::new(Reason::Malformed, e.to_string()))
}

fn unpack(keys: &Keys, bytes: &[u8]) -> Result<Hello, Refused> {
    let h: Hello = postcard::from_bytes(bytes).map_err(|_| Refused::new(Reason::Malformed, "malformed hello message"))?;
    if h.volume != keys.volume {
        return Err(Refused::new(Reason::Malformed, "hello message and preamble name different volumes"));
    }
    Ok(h)
}

/// Appends the next handshake message to `out`, with its length before it.
fn push(noise: &mut HandshakeState, payload: &[u8], out: &mut Vec<u8>) -> Result<(), Refused> {
    let mut message = [0; HANDSHAKE_MAX];
    let len = noise.write_message(payload, &mut message).map_err(local_error)?;
    out.extend_from_slice(&(len as u16).to_le_bytes());
    out.extend_from_slice(&message[..len]);
    Ok(())
}

/// Reads the next handshake message. Returns its payload.
async fn pull(noise: &mut HandshakeState, s: &mut (impl AsyncRead + Unpin)) -> Result<Vec<u8>, Refused> {
    let mut len = [0; 2];
    s.read_exact(&mut len).await?;
    let len = usize::from(u16::from_le_bytes(len));
    let mut message = [0; HANDSHAKE_MAX];
    let mut payload = [0; HANDSHAKE_MAX];
    let Some(message) = message.get_mut(..len) else {
        return Err(Refused::new(Reason::Secret, format!("handshake message too long: {len} bytes")));
    };
    s.read_exact(message).await?;
    let wrong = |_| Refused::new(Reason::Secret, "the handshake message was not made with the secret on this LUN");
    let n = noise.read_message(message, &mut payload).map_err(wrong)?;
    Ok(payload[..n].to_vec())
}

fn remote_key(noise: &HandshakeState) -> Result<LinkKey, Refused> {
    let key = noise.get_remote_static().and_then(|k| k.try_into().ok());
    key.ok_or_else(|| Refused::new(Reason::Secret, "the peer sent no static key"))
}

fn finish(noise: HandshakeState, theirs: Hello, key: LinkKey) -> Result<SecureSession, Refused> {
    let both = Arc::new(noise.into_stateless_transport_mode().map_err(local_error)?);
    Ok(SecureSession { theirs, key, seal: Sealer { both: Arc::clone(&both), nonce: 0 }, open: Opener::new(both) })
}

/// Encrypts what this side sends.
pub struct Sealer {
    both: Arc<StatelessTransportState>,
    nonce: u64,
}

impl Sealer {
    /// Appends `plain` to `out` as encrypted records. They must be sent before records that are made later. False: all nonces are used, and
    /// the connection must end.
    #[must_use]
    pub fn seal(&mut self, plain: &[u8], out: &mut Vec<u8>) -> bool {
        for chunk in plain.chunks(RECORD_PLAIN) {
            let len = chunk.len() + TAG;
            out.extend_from_slice(&(len as u16).to_le_bytes());
            let at = out.len();
            out.resize(at + len, 0);
            if self.both.write_message(self.nonce, chunk, &mut out[at..]).is_err() {
                return false;
            }
            self.nonce += 1;
        }
        true
    }
}

/// Decrypts what the other side has sent. The sizes of its buffers do not depend on received data.
pub struct Opener {
    both: Arc<StatelessTransportState>,
    nonce: u64,
    /// `raw[start..end]`: received bytes that are not decrypted yet.
    raw: Vec<u8>,
    start: usize,
    end: usize,
    /// The last decrypted record; `plain[at..]` was not read yet.
    plain: Vec<u8>,
    at: usize,
}

impl Opener {
    fn new(both: Arc<StatelessTransportState>) -> Self {
        Self { both, nonce: 0, raw: vec![0; 2 * (2 + RECORD_MAX)], start: 0, end: 0, plain: Vec::with_capacity(RECORD_PLAIN), at: 0 }
    }

    /// Space for bytes from the socket; never empty. Call [`Self::received`] with their number.
    pub fn free_space(&mut self) -> &mut [u8] {
        if self.raw.len() - self.end < 2 + RECORD_MAX {
            // what is left is less than a record, because `decrypt_next` has returned false
            self.raw.copy_within(self.start..self.end, 0);
            self.end -= self.start;
            self.start = 0;
        }
        &mut self.raw[self.end..]
    }

    /// The first `n` bytes of the free space are filled now.
    pub fn received(&mut self, n: usize) {
        self.end += n;
    }

    /// Decrypts the next record into [`Self::plain`], whose bytes must all be consumed. False: more bytes are needed.
    pub fn decrypt_next(&mut self) -> io::Result<bool> {
        let Some((len, rest)) = self.raw[self.start..self.end].split_first_chunk() else { return Ok(false) };
        let len = usize::from(u16::from_le_bytes(*len));
        if len <= TAG {
            return Err(Refused::new(Reason::Damaged, format!("record too short: {len} bytes")).into_io());
        }
        let Some(sealed) = rest.get(..len) else { return Ok(false) };
        self.plain.resize(len - TAG, 0);
        self.at = 0;
        if self.both.read_message(self.nonce, sealed, &mut self.plain).is_err() {
            self.plain.clear();
            return Err(Refused::new(Reason::Damaged, "cannot decrypt a record: its bytes were changed").into_io());
        }
        self.nonce += 1;
        self.start += 2 + len;
        if self.start == self.end {
            self.start = 0;
            self.end = 0;
        }
        Ok(true)
    }

    /// Decrypted bytes that were not consumed yet.
    pub fn plain(&self) -> &[u8] {
        &self.plain[self.at..]
    }

    /// The first `n` bytes of [`Self::plain`] are not needed any more.
    pub fn consume(&mut self, n: usize) {
        self.at += n;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::net::UnixStream;

    /// Decrypts `wire`, which arrives in chunks of 1000 bytes. Returns the plain bytes before the first error, and the error.
    fn decrypt(open: &mut Opener, wire: &[u8]) -> (Vec<u8>, io::Result<()>) {
        let mut got = Vec::new();
        for chunk in wire.chunks(1000) {
            open.free_space()[..chunk.len()].copy_from_slice(chunk);
            open.received(chunk.len());
            loop {
                match open.decrypt_next() {
                    Ok(true) => got.extend_from_slice(open.plain()),
                    Ok(false) => break,
                    Err(e) => return (got, Err(e)),
                }
                open.consume(open.plain().len());
            }
        }
        (got, if open.start == open.end { Ok(()) } else { Err(io::ErrorKind::UnexpectedEof.into()) })
    }

    const VOLUME: VolumeId = [7; 16];

    fn hello(slot: u16, to_slot: u16) -> Hello {
        Hello { version: wire::WIRE_VERSION, volume: VOLUME, slot, incarnation: 1, to_slot, received: u64::MAX }
    }

    fn connected_pair() -> (SecureSession, SecureSession) {
        let (a, b) = (Keys::new(VOLUME, &[3; 32]).unwrap(), Keys::new(VOLUME, &[3; 32]).unwrap());
        let (mut ours, mut theirs) = UnixStream::pair().unwrap();
        let key = *b.public();
        let answers = std::thread::spawn(move || accept_handshake(&b, &mut theirs).unwrap().answer(&mut theirs, &hello(1, 0)).unwrap());
        let dialed = dial(&a, &mut ours, &hello(0, 1), |_, k| {
            assert_eq!(*k, key);
            Ok(())
        })
        .unwrap();
        let answered = answers.join().unwrap();
        assert_eq!((dialed.key, answered.key), (key, *a.public()));
        assert_eq!((&dialed.theirs, &answered.theirs), (&hello(1, 0), &hello(0, 1)));
        (dialed, answered)
    }

    /// Hosts with a common version connect. Without one, both sides report the reason, no matter which side opened the connection.
    #[test]
    fn only_hosts_with_a_common_wire_version_connect() {
        let keys = |min, max| Keys::new(VOLUME, &[3; 32]).unwrap().with_wire(WireVersions { min, max });
        for (ours, theirs, meet) in [((4, 4), (4, 5), true), ((4, 5), (5, 5), true), ((4, 4), (5, 6), false), ((3, 4), (1, 2), false)] {
            for (a, b) in [(ours, theirs), (theirs, ours)] {
                let (dialing, answering) = (keys(a.0, a.1), keys(b.0, b.1));
                let (mut here, mut there) = UnixStream::pair().unwrap();
                let answers =
                    std::thread::spawn(move || accept_handshake(&answering, &mut there)?.answer(&mut there, &hello(1, 0)).map(drop));
                let dialed = dial(&dialing, &mut here, &hello(0, 1), |_, _| Ok(())).map(drop);
                drop(here);
                let both = [dialed, answers.join().unwrap()];
                let names_version = |r: &Result<(), Refused>| {
                    r.as_ref().is_err_and(|r| r.reason == Reason::Version && r.text.contains("install the newer"))
                };
                assert!(if meet { both.iter().all(Result::is_ok) } else { both.iter().all(names_version) }, "{a:?} and {b:?}: {both:?}");
            }
        }
    }

    #[test]
    fn the_cluster_key_depends_on_volume_and_secret() {
        let all = [derive(&[1; 16], &[1; 32]), derive(&[2; 16], &[1; 32]), derive(&[1; 16], &[2; 32])].map(Result::unwrap);
        assert!(all[0] != all[1] && all[0] != all[2] && all[1] != all[2] && !all.contains(&[1; 32]));
    }

    #[test]
    fn data_around_the_record_size_is_transferred() {
        let (mut a, mut b) = connected_pair();
        for len in [1, 2, RECORD_PLAIN - 1, RECORD_PLAIN, RECORD_PLAIN + 1, 5 * RECORD_PLAIN + 7] {
            let plain: Vec<u8> = (0..len).map(|i| i as u8).collect();
            for (from, to) in [(&mut a.seal, &mut b.open), (&mut b.seal, &mut a.open)] {
                let mut wire = Vec::new();
                assert!(from.seal(&plain, &mut wire));
                assert_eq!(wire.len(), len + len.div_ceil(RECORD_PLAIN) * (TAG + 2));
                let (got, ended) = decrypt(to, &wire);
                assert!(got == plain && ended.is_ok());
            }
        }
    }

    /// If encrypted bytes are changed, the reader returns only a prefix of the original data.
    #[test]
    fn changed_records_are_rejected() {
        let (mut a, b) = connected_pair();
        let plain: Vec<u8> = (0..2000u32).flat_map(u32::to_le_bytes).collect();
        let mut wire = Vec::new();
        plain.chunks(100).for_each(|c| assert!(a.seal.seal(c, &mut wire)));
        let mut rng = fastrand::Rng::with_seed(99);
        let mut whole = 0;
        for _ in 0..3000 {
            let mut bad = wire.clone();
            let at = rng.usize(0..bad.len());
            match rng.u8(0..5) {
                0 => bad.truncate(at),
                1 => bad[at] ^= 1 << rng.u8(0..8),
                2 => bad.insert(at, rng.u8(..)),
                3 => drop(bad.drain(at..(at + rng.usize(1..400)).min(wire.len()))),
                _ => {
                    // one record replaced by a copy of another one
                    let (one, other) = (at / 118 * 118, rng.usize(0..wire.len() / 118) * 118);
                    bad.copy_within(one..one + 118, other);
                }
            }
            let (got, ended) = decrypt(&mut Opener::new(Arc::clone(&b.open.both)), &bad);
            assert!(plain.starts_with(&got), "the reader returned data that was not sent");
            if got == plain {
                whole += 1;
                assert!(ended.is_err() || bad == wire);
            }
        }
        assert!(whole < 300, "{whole}");
    }
}
