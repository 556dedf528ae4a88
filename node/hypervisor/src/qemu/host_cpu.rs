//! Asks QEMU which CPU it can give a guest on this host. That depends on the accelerator, the kernel and QEMU's
//! version as well as on the hardware.

use super::command_line::cpu::features;
use super::program;
use crate::{GuestCpu, LaunchError};
use berth_model::cluster::cpu::CpuLevel;
use berth_model::cluster::host::Accelerator;
use serde_json::{Value, json};
use std::path::Path;

pub async fn probe(program: &Path, accelerator: Accelerator) -> Result<GuestCpu, LaunchError> {
    let is_kvm = accelerator == Accelerator::Kvm;
    let accelerator = if is_kvm { "kvm" } else { "tcg" };
    let arguments =
        format!("-machine none -accel {accelerator} -display none -nodefaults -qmp stdio");
    let commands = [
        json!({"execute": "qmp_capabilities"}),
        json!({
            "execute": "query-cpu-model-expansion",
            "arguments": {"type": "static", "model": {"name": "max"}},
        }),
        json!({"execute": "quit"}),
    ];
    let input: String = commands.iter().flat_map(|one| [one.to_string(), "\n".into()]).collect();
    let output =
        program::output_with(program, "qemu-system-x86", arguments.split(' '), &input).await?;
    let answers = serde_json::Deserializer::from_slice(&output).into_iter::<Value>();
    let mut all = answers.map_while(Result::ok).map(|one| one["return"]["model"]["props"].clone());
    let properties = all.find(Value::is_object).ok_or_else(|| LaunchError::ProgramFailed {
        program: program.display().to_string(),
        last_words: format!("QEMU reported no CPU features: {}", program::last_lines(&output, 3)),
    })?;
    // Under TCG a guest sees the vendor of its CPU model.
    let vendor = properties["vendor"].as_str().filter(|_| is_kvm).map(str::to_owned);
    Ok(GuestCpu { level: level(&properties), vendor })
}

fn level(properties: &Value) -> CpuLevel {
    let has = |level: &CpuLevel| features(*level).iter().all(|name| properties[name] == true);
    CpuLevel::ALL.into_iter().rfind(has).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_level_needs_all_of_its_features() {
        let without = |missing: &str| {
            let all = features(CpuLevel::V4).into_iter();
            level(&all.map(|name| (name, name != missing)).collect())
        };
        let levels = ["", "avx512vl", "fma"].map(without);
        assert_eq!(levels, [CpuLevel::V4, CpuLevel::V3, CpuLevel::V2]);
    }

    #[tokio::test]
    async fn tcg_has_v3_and_no_vendor() {
        let cpu = probe(Path::new("qemu-system-x86_64"), Accelerator::Tcg).await.unwrap();
        assert_eq!(cpu, GuestCpu { level: CpuLevel::V3, vendor: None });
    }
}
