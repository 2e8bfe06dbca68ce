//! The soak test as a program.
//!
//! It prints one line per fault and per minute, then the report as JSON, then one line with the result. The exit status is 0 only if
//! there was no error. The program starts its workers as `luna-soak worker KIND ID SEED`.

use anyhow::Result;
use clap::Parser;
use luna_tests::attached::can_attach;
use luna_tests::soak::{Options, soak, soak_features, this_program, work};
use std::{process::ExitCode, time::Duration};

#[derive(Parser)]
#[command(subcommand_negates_reqs = true, args_override_self = true)]
struct Args {
    /// Run for this many hours
    #[arg(long, required_unless_present = "short")]
    hours: Option<f64>,
    /// Run the short version
    #[arg(long)]
    short: bool,
    /// Run all features together on a nearly full volume
    #[arg(long, conflicts_with = "devices")]
    features: bool,
    /// Inject only tolerable faults, and treat any eviction as an error
    #[arg(long, conflicts_with = "devices")]
    availability: bool,
    /// Mount with the options of 'luna setup', so that a mount survives a crash or an eviction
    #[arg(long, conflicts_with = "features")]
    resume: bool,
    /// The seed [default: a random one]
    #[arg(long)]
    seed: Option<u64>,
    /// Minutes between two checks
    #[arg(long, default_value_t = 30.0)]
    check_minutes: f64,
    /// Seconds between two faults
    #[arg(long, default_value_t = 20.0)]
    calm: f64,
    /// Block devices for the hosts, which lead to one LUN with an empty volume that is not mounted
    #[arg(long, value_delimiter = ',')]
    devices: Vec<String>,
    #[command(subcommand)]
    role: Option<Role>,
}

#[derive(clap::Subcommand)]
enum Role {
    #[command(hide = true)]
    Worker { kind: String, id: String, seed: u64 },
}

fn main() -> Result<ExitCode> {
    let args = Args::parse();
    if let Some(Role::Worker { kind, id, seed }) = args.role {
        work(&kind, id.parse()?, seed)?;
        return Ok(ExitCode::SUCCESS);
    }
    let options = Options {
        time: args.hours.map(|hours| Duration::try_from_secs_f64(hours * 3600.0)).transpose()?,
        seed: args.seed.unwrap_or_else(|| fastrand::u64(..1_000_000)),
        program: this_program()?,
        check_every: Duration::try_from_secs_f64(args.check_minutes * 60.0)?,
        calm: Duration::try_from_secs_f64(args.calm)?,
        devices: args.devices,
        availability: args.availability,
        resume: args.resume,
    };
    println!("seed {}", options.seed);
    if args.features {
        let effects = soak_features(options.seed, options.time.unwrap_or_default())?;
        println!("{:#}\nsoak: held", serde_json::json!({ "seed": options.seed, "features": effects }));
        return Ok(ExitCode::SUCCESS);
    }
    if !can_attach() {
        println!("no attached disks: they need device-mapper and loop devices");
    }
    let (report, why) = soak(&options)?;
    println!("{report:#}");
    println!("{}", why.as_ref().map_or_else(|| "soak: held".to_owned(), |w| format!("soak: FAILED: {w}")));
    Ok(if why.is_none() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
