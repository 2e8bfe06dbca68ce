//! Targets for the replication stream and the files of a replica directory.
//!
//! Beyond the absence of panics, each target asserts what `luna receive` and `luna replica` rely on in a result.

use luna_replication::rules::frame::{FrameReader, FrameWriter, MAX_PAYLOAD_BYTES};
use luna_replication::rules::manifest::Manifest;
use luna_replication::rules::message::{Message, Position};
use luna_replication::rules::primary::SetState;
use luna_replication::rules::transfer::Transfer;
use std::path::{Component, Path};

const PRIMARY: &str = r#"{"epoch":2,"volume":"0123456789abcdef0123456789abcdef","host":"kvm1","since_ms":1}"#;
const SET: &str = "fedcba9876543210fedcba9876543210";
const POINT: &str = "20261222T101500Z-9f1c22ab";

fn manifest_text() -> String {
    let images = r#"[{"name":"a","path":"vm/a","size":8200,"mode":384},{"name":"b","path":"b","size":2097152,"mode":0}]"#;
    format!(r#"{{"name":"{POINT}","time_ms":5,"primary":{PRIMARY},"sequence":3,"images":{images}}}"#)
}

/// The frames of one round in both directions, as kinds and payloads.
fn round() -> Vec<(u8, Vec<u8>)> {
    let numbers = |values: &[u64]| values.iter().flat_map(|value| value.to_le_bytes()).collect::<Vec<u8>>();
    let options = r#""sequence":2,"host":"kvm1","keep_days":7,"interval_seconds":5,"timeout_ms":30000,"time_ms":5"#;
    let site = format!(r#"{{"volume":"{SET}","time_ms":5,"free_percent":50,"has_writer":false}}"#);
    vec![
        (1, format!(r#"{{"directory":"/srv/replica","set":"{SET}","primary":{PRIMARY},{options}}}"#).into()),
        (2, format!(r#"{{"points":[{{"name":"{POINT}","checksum":"00"}}],"partial":null,"images":["a"],"site":{site}}}"#).into()),
        (3, format!(r#"{{"manifest":{:?},"bases":["{POINT}",null]}}"#, manifest_text()).into()),
        (4, r#"{"methods":["changes","compare"],"start":{"image":0,"offset":0}}"#.into()),
        (6, numbers(&[0, 0, 4096])),
        (5, numbers(&[0, 8192, 7])),
        (7, numbers(&[1, 0, 1, 2, 3, 4])),
        (9, numbers(&[1, 4096])),
        (6, numbers(&[1, 8192, 4096])),
        (6, numbers(&[1, 16384, 8192])),
        (10, numbers(&[4])),
        (8, numbers(&[1, 0, 1, 0, 0, 0])),
        (13, format!(r#"{{"code":"stale","text":"no","primary":{PRIMARY}}}"#).into()),
    ]
}

/// A round as a script: each frame is its kind, two bytes of length, and the payload.
pub fn message_seeds() -> Vec<Vec<u8>> {
    let step = |(kind, payload): (u8, Vec<u8>)| [&[kind][..], &(payload.len() as u16).to_le_bytes(), &payload].concat();
    let script: Vec<u8> = round().into_iter().flat_map(step).collect();
    assert_eq!(follow(&framed(&script)), 4, "the seed must reach the writes");
    vec![script]
}

fn framed(mut script: &[u8]) -> Vec<u8> {
    let mut stream = Vec::new();
    let mut writer = FrameWriter::new(&mut stream).expect("memory");
    while let [kind, low, high, rest @ ..] = script {
        let (payload, next) = rest.split_at(rest.len().min(u16::from_le_bytes([*low, *high]).into()));
        writer.write((*kind).into(), &[payload]).expect("memory");
        script = next;
    }
    stream
}

/// Gives the frames of a script valid checksums, as a hostile sender would, so that mutations reach the messages.
pub fn messages(script: &[u8]) {
    follow(&framed(script));
}

/// A round as it is on the link.
pub fn stream_seeds() -> Vec<Vec<u8>> {
    message_seeds().iter().map(|script| framed(script)).collect()
}

/// Reads the bytes as they are.
pub fn stream(input: &[u8]) {
    follow(input);
}

/// Reads a stream as far as it is valid. Returns the number of writes that were admitted.
fn follow(stream: &[u8]) -> usize {
    let Ok(mut reader) = FrameReader::new(stream) else { return 0 };
    let mut manifest = None;
    let mut transfer = None;
    let mut written = Position::default();
    let mut writes = 0;
    while let Ok(frame) = reader.read() {
        assert!(frame.payload.len() <= MAX_PAYLOAD_BYTES);
        let Ok(message) = Message::decode(frame) else { continue };
        let (at, length) = match &message {
            Message::Begin(begin) => {
                manifest = checked_manifest(begin.manifest.as_bytes());
                transfer = None;
                continue;
            }
            Message::Ready(ready) => {
                transfer = manifest.as_ref().and_then(|manifest| Transfer::new(manifest, ready).ok());
                written = ready.start;
                continue;
            }
            Message::Data { at, bytes } => (*at, bytes.len() as u64),
            Message::Zero { at, length } => (*at, *length),
            _ => (written, 0),
        };
        let (Some(manifest), Some(current)) = (&manifest, &mut transfer) else { continue };
        if current.admit(&message).is_err() {
            transfer = None;
        } else if length > 0 {
            assert!(at >= written && at.offset.is_multiple_of(4096) && at.offset + length <= manifest.images[at.image].size);
            written = Position { offset: at.offset + length, ..at };
            writes += 1;
        }
    }
    writes
}

fn checked_manifest(input: &[u8]) -> Option<Manifest> {
    let manifest = Manifest::parse(input).ok()?;
    for image in &manifest.images {
        let path = Path::new(&image.path);
        assert!(path.components().all(|part| matches!(part, Component::Normal(_))) && path.file_name() == Some(image.name.as_ref()));
        let kept = format!("{}@before-{}", image.name, manifest.name);
        assert!(kept.len() <= 255 && !kept.contains(['/', '\0']) && !kept.starts_with('.'));
    }
    Some(manifest)
}

/// A manifest and a `set.json`.
pub fn file_seeds() -> Vec<Vec<u8>> {
    let flags = r#""confirmed_ms":9,"sequence":3,"is_restoring":false,"keep_days":7,"known_paths":["vm/a"]"#;
    let state = format!(r#"{{"format":1,"set":"{SET}","primary":{PRIMARY},"successor":{PRIMARY},{flags}}}"#);
    assert!(SetState::parse(state.as_bytes()).is_ok());
    vec![manifest_text().into(), state.into()]
}

/// Parses the input as either file.
pub fn files(input: &[u8]) {
    checked_manifest(input);
    let Ok(mut state) = SetState::parse(input) else { return };
    let before = state.primary.clone();
    state.claim(before.clone());
    assert!(state.primary.epoch > before.epoch && state.judge(&before, 0, None).is_err());
}
