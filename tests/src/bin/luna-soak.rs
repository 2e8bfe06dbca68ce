//! The soak test as a program: `luna-soak --hours H [--seed S] [--check-minutes M] [--calm SECONDS]`, or `luna-soak --short`.
//! With `--devices A,B,C` the hosts use these block devices, which lead to one LUN with an empty volume that is not mounted.
//! With `--features`, it runs all features together on a nearly full volume instead.
//! With `--availability`, it injects only tolerable faults, and any eviction is an error.
//!
//! It prints one line per fault and per minute, then the report as JSON, then one line with the result. The exit status is 0 only if
//! there was no error. The program starts its workers as `luna-soak worker KIND ID SEED`.

use anyhow::{Result, bail, ensure};
use luna_tests::attached::can_attach;
use luna_tests::soak::{Options, soak, soak_features, this_program, work};
use std::{process::ExitCode, time::Duration};

fn main() -> Result<ExitCode> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = args.iter().map(String::as_str).collect();
    if let ["worker", kind, id, seed] = words[..] {
        work(kind, id.parse()?, seed.parse()?)?;
        return Ok(ExitCode::SUCCESS);
    }
    let mut options = Options {
        time: None,
        seed: fastrand::u64(..1_000_000),
        program: this_program()?,
        check_every: Duration::from_secs(1800),
        calm: Duration::from_secs(20),
        devices: Vec::new(),
        availability: words.contains(&"--availability"),
    };
    let mut said = false;
    let mut rest = &words[..];
    while let [name, tail @ ..] = rest {
        rest = match (*name, tail) {
            ("--short" | "--features" | "--availability", _) => tail,
            ("--hours", [value, tail @ ..]) => {
                options.time = Some(Duration::try_from_secs_f64(value.parse::<f64>()? * 3600.0)?);
                tail
            }
            ("--seed", [value, tail @ ..]) => {
                options.seed = value.parse()?;
                tail
            }
            ("--check-minutes", [value, tail @ ..]) => {
                options.check_every = Duration::try_from_secs_f64(value.parse::<f64>()? * 60.0)?;
                tail
            }
            ("--calm", [value, tail @ ..]) => {
                options.calm = Duration::try_from_secs_f64(value.parse()?)?;
                tail
            }
            ("--devices", [value, tail @ ..]) => {
                options.devices = value.split(',').map(str::to_owned).collect();
                tail
            }
            _ => bail!(
                "--hours H | --short, --features, --availability, --seed S, --check-minutes M, --calm SECONDS, --devices A,B,C; not {name}"
            ),
        };
        said |= matches!(*name, "--short" | "--hours");
    }
    if !said {
        bail!("--hours H or --short");
    }
    println!("seed {}", options.seed);
    if words.contains(&"--features") {
        ensure!(options.devices.is_empty(), "--features needs its own target, so it does not work with --devices");
        let effects = soak_features(options.seed, options.time.unwrap_or_default())?;
        println!("{:#}\nsoak: held", serde_json::json!({ "seed": options.seed, "features": effects }));
        return Ok(ExitCode::SUCCESS);
    }
    ensure!(options.devices.is_empty() || !options.availability, "--availability needs its own target, so it does not work with --devices");
    if !can_attach() {
        println!("no attached disks: they need device-mapper and loop devices");
    }
    let (report, why) = soak(&options)?;
    println!("{report:#}");
    println!("{}", why.as_ref().map_or_else(|| "soak: held".to_owned(), |w| format!("soak: FAILED: {w}")));
    Ok(if why.is_none() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
