//! Changes the time of day that one process sees. Namespaces cannot do that, and preloaded libraries have no effect on programs in Go.
//!
//! Programs read the clock through the vDSO, code that the kernel maps into each process. Its function is replaced, in this process only,
//! by one that asks the kernel and adds an offset to the time of day. Other clocks, such as the monotonic one, do not change.

use std::fs::{self, OpenOptions};
use std::os::unix::fs::FileExt;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use nix::unistd::Pid;

use crate::processes;

/// Shifts the time of day of a running process by `seconds`. Its children see the real time.
///
/// # Errors
/// The test does not run as root, or on another processor than x86-64.
pub fn shift(process: Pid, seconds: i64) -> Result<()> {
    ensure!(
        cfg!(target_arch = "x86_64"),
        "clocks can be changed on x86-64 only"
    );
    let maps = fs::read_to_string(format!("/proc/{process}/maps"))?;
    let vdso = maps.lines().find(|line| line.ends_with("[vdso]"));
    let range = vdso.and_then(|line| line.split_whitespace().next()?.split_once('-'));
    let (begin, end) = range.with_context(|| format!("process {process} has no vDSO"))?;
    let (begin, end) = (
        u64::from_str_radix(begin, 16)?,
        u64::from_str_radix(end, 16)?,
    );
    let memory = OpenOptions::new()
        .read(true)
        .write(true)
        .open(format!("/proc/{process}/mem"))?;
    let mut image = vec![0; usize::try_from(end - begin)?];
    memory.read_exact_at(&mut image, begin)?;
    let function = begin + address_of_function(&image)?;
    // No thread may run the function while it changes. A thread could stop inside it, but that is very unlikely.
    processes::signal(process, Signal::SIGSTOP);
    let written = memory.write_all_at(&code(seconds), function);
    processes::signal(process, Signal::SIGCONT);
    written.with_context(|| format!("cannot change the clock of process {process}"))
}

fn address_of_function(image: &[u8]) -> Result<u64> {
    let file = tempfile::NamedTempFile::new()?;
    fs::write(&file, image)?;
    let output = Command::new("readelf")
        .args(["--wide", "--dyn-syms"])
        .arg(file.path())
        .output()
        .context("cannot run readelf: install binutils")?;
    let symbols = String::from_utf8_lossy(&output.stdout);
    let symbol = symbols
        .lines()
        .find(|line| line.contains("__vdso_clock_gettime"));
    let address = symbol.and_then(|line| line.split_whitespace().nth(1));
    let address = address.context("the vDSO has no clock_gettime")?;
    Ok(u64::from_str_radix(address, 16)?)
}

/// `clock_gettime(clock, time)` that adds the seconds if `clock` is `CLOCK_REALTIME`.
fn code(seconds: i64) -> Vec<u8> {
    let mut code = vec![
        0xb8, 228, 0, 0, 0, // mov eax, SYS_clock_gettime
        0x0f, 0x05, // syscall
        0x85, 0xc0, // test eax, eax
        0x75, 17, // jne end
        0x85, 0xff, // test edi, edi
        0x75, 13, // jne end
        0x48, 0xb9, // mov rcx, seconds
    ];
    code.extend(seconds.to_le_bytes());
    code.extend([
        0x48, 0x01, 0x0e, // add [rsi], rcx
        0xc3, // end: ret
    ]);
    code
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::process::Stdio;

    use super::*;

    #[test]
    fn only_one_process_sees_another_time_as_root() {
        let mut child = Command::new("python3")
            .args(["-uc", "import time\nwhile input(): print(time.time())"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let pid = Pid::from_raw(i32::try_from(child.id()).unwrap());
        let mut output = BufReader::new(child.stdout.take().unwrap()).lines();
        let mut input = child.stdin.take().unwrap();
        let mut difference = || {
            writeln!(input, "now").unwrap();
            let seen: f64 = output.next().unwrap().unwrap().parse().unwrap();
            let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
            seen - now.unwrap().as_secs_f64()
        };
        assert!(difference().abs() < 60.0);
        for seconds in [3600_i64, -7200, 0] {
            shift(pid, seconds).unwrap();
            let found = difference();
            assert!((found - seconds as f64).abs() < 60.0, "{found}");
        }
        child.kill().unwrap();
        child.wait().unwrap();
    }
}
