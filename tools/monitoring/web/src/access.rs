//! Who may see the dashboard.
//!
//! Invariants:
//! - Every request needs the token, even on loopback, because the dashboard shows names that other users cannot list.
//! - A name in the `Host` header must be one of ours. Otherwise, any web site could point its own name at this address (DNS rebinding) and
//!   read the dashboard through the administrator's browser.

use anyhow::{Context, Result, ensure};
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD, Engine};
use hyper::HeaderMap;
use hyper::header::{AUTHORIZATION, HOST};
use hyper::http::uri::Authority;
use luna_client::escape::escaped;
use luna_client::{paste, progress};
use std::fs::File;
use std::io::{self, Read, Write};
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

/// Attempts are not throttled, so a token must be too long to guess.
const TOKEN_LENGTHS: RangeInclusive<usize> = 16..=1024;
const NEW_TOKEN_BYTES: usize = 24;

/// The password of the dashboard.
pub struct Token(pub(crate) String);

impl Token {
    /// Reads it from a file. A missing file is created with a random token.
    pub fn load(file: &Path) -> Result<Self> {
        load_token(file).with_context(|| format!("cannot use the token file {}", escaped(file)))
    }

    /// The secret itself, which must not reach a log.
    pub fn reveal(&self) -> &str {
        &self.0
    }
}

/// The rules for requests.
pub struct Access {
    is_loopback_only: bool,
    names: Vec<String>,
    /// Hashes are compared in constant time.
    token_hash: blake3::Hash,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    ForeignHost,
    WrongToken,
}

impl Access {
    /// The rules for a server on `address`. `names` are further DNS names under which browsers reach it.
    pub fn new(address: IpAddr, names: &[String], token: &Token) -> Result<Self> {
        let is_loopback_only = address.to_canonical().is_loopback();
        let parse =
            |name: &String| host_of(name).with_context(|| format!("'{}' is not a host name, such as kvm1.example.org", escaped(name)));
        let mut names: Vec<String> = names.iter().map(parse).collect::<Result<_>>()?;
        names.push("localhost".into());
        if !is_loopback_only {
            names.extend(host_of(&rustix::system::uname().nodename().to_string_lossy()));
        }
        Ok(Self { is_loopback_only, names, token_hash: blake3::hash(token.0.as_bytes()) })
    }

    pub(crate) fn check(&self, headers: &HeaderMap) -> Result<(), Refusal> {
        let hosts: Vec<_> = headers.get_all(HOST).iter().map(|value| host_of(value.to_str().ok()?)).collect();
        if !matches!(&hosts[..], [Some(host)] if self.is_own(host)) {
            return Err(Refusal::ForeignHost);
        }
        if presented_token(headers) != Some(self.token_hash) {
            return Err(Refusal::WrongToken);
        }
        Ok(())
    }

    fn is_own(&self, host: &str) -> bool {
        let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
        self.names.iter().any(|name| name == host)
            || address.is_ok_and(|address| !self.is_loopback_only || address.to_canonical().is_loopback())
    }
}

/// The port is ignored, because a tunnel may use any.
fn host_of(authority: &str) -> Option<String> {
    let parsed = authority.parse::<Authority>().ok().filter(|_| !authority.contains('@'))?;
    Some(parsed.host().trim_end_matches('.').to_ascii_lowercase())
}

/// Browsers send the token as the password of any user. A cookie would also reach the other services of this host, whatever their ports.
fn presented_token(headers: &HeaderMap) -> Option<blake3::Hash> {
    let (scheme, credentials) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    match scheme.to_ascii_lowercase().as_str() {
        "bearer" => Some(blake3::hash(credentials.trim().as_bytes())),
        "basic" => BASE64_STANDARD.decode(credentials.trim()).ok()?.splitn(2, |byte| *byte == b':').nth(1).map(blake3::hash),
        _ => None,
    }
}

fn load_token(file: &Path) -> Result<Token> {
    if !file.try_exists()? {
        create_token(file)?;
        progress::notice(format!("wrote a new token to {}", escaped(file)));
    }
    let metadata = file.metadata()?;
    ensure!(metadata.is_file(), "it is not a regular file");
    ensure!(metadata.mode() & 0o006 == 0, "every user can access it; run: chmod o-rw {}", paste::path(file));
    let mut content = Vec::new();
    File::open(file)?.take(2 * *TOKEN_LENGTHS.end() as u64).read_to_end(&mut content)?;
    let token = content.trim_ascii();
    ensure!(
        TOKEN_LENGTHS.contains(&token.len()) && token.iter().all(u8::is_ascii_graphic),
        "it must hold one word of {} to {} ASCII characters; specify a file that does not exist to get a random token",
        TOKEN_LENGTHS.start(),
        TOKEN_LENGTHS.end()
    );
    Ok(Token(String::from_utf8_lossy(token).into_owned()))
}

fn create_token(file: &Path) -> io::Result<()> {
    let mut random = [0; NEW_TOKEN_BYTES];
    File::open("/dev/urandom")?.read_exact(&mut random)?;
    file.parent().map_or(Ok(()), std::fs::create_dir_all)?;
    let mut output = File::options().write(true).create_new(true).mode(0o600).open(file)?;
    writeln!(output, "{}", BASE64_URL_SAFE_NO_PAD.encode(random))?;
    output.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::{self, Permissions};
    use std::net::Ipv4Addr;
    use std::os::unix::fs::PermissionsExt;

    const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
    const ANY: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);

    fn check(access: &Access, hosts: &[&str], authorization: &str) -> Result<(), Refusal> {
        let headers = hosts.iter().map(|host| (HOST, *host)).chain([(AUTHORIZATION, authorization)]);
        access.check(&headers.map(|(name, value)| (name, value.parse().expect("a header value"))).collect())
    }

    #[test]
    fn on_loopback_only_loopback_names_are_served() -> Result<()> {
        let access = Access::new(LOOPBACK, &[], &Token("secret".into()))?;
        for host in ["localhost", "LocalHost.:9000", "127.0.0.1:8470", "[::1]:80"] {
            assert_eq!(check(&access, &[host], "Bearer secret"), Ok(()), "{host}");
            assert_eq!(check(&access, &[host], ""), Err(Refusal::WrongToken), "{host}");
        }
        for host in ["", "example.org", "localhost.example.org", "127.0.0.1.example.org", "a@localhost", "192.0.2.1", "0.0.0.0"] {
            assert_eq!(check(&access, &[host], ""), Err(Refusal::ForeignHost), "{host}");
        }
        assert_eq!(check(&access, &[], ""), Err(Refusal::ForeignHost));
        assert_eq!(check(&access, &["localhost", "example.org"], ""), Err(Refusal::ForeignHost));
        Ok(())
    }

    #[test]
    fn a_new_token_is_private_and_required() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let file = dir.path().join("luna/token");
        let access = Access::new(ANY, &["Proxy.example.org".into()], &Token::load(&file)?)?;
        assert_eq!(file.metadata()?.mode() & 0o777, 0o600);
        let token = fs::read_to_string(&file)?.trim().to_owned();
        let basic = |credentials: String| format!("Basic {}", BASE64_STANDARD.encode(credentials));
        for right in [format!("Bearer {token}"), basic(format!(":{token}")), basic(format!("root:{token}"))] {
            assert_eq!(check(&access, &["proxy.example.org"], &right), Ok(()));
            assert_eq!(check(&access, &["192.0.2.1:8470"], &right), Ok(()));
            assert_eq!(check(&access, &["example.org"], &right), Err(Refusal::ForeignHost));
        }
        for wrong in [String::new(), "Bearer ".into(), format!("Bearer {token}x"), basic(token.clone()), "Basic !".into()] {
            assert_eq!(check(&access, &["localhost"], &wrong), Err(Refusal::WrongToken), "{wrong}");
        }
        Ok(())
    }

    #[test]
    fn weak_and_public_tokens_are_refused() -> Result<()> {
        let file = tempfile::NamedTempFile::new()?;
        for (content, mode, cause) in [("", 0o600, "one word"), ("secret", 0o600, "one word"), ("0123456789abcdef", 0o644, "chmod")] {
            fs::write(&file, content)?;
            fs::set_permissions(&file, Permissions::from_mode(mode))?;
            assert!(load_token(file.path()).is_err_and(|error| error.to_string().contains(cause)), "{content}");
        }
        Ok(())
    }
}
