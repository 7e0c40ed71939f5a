//! Compiles the kernel modules of recipes with the headers of the board's kernel.
//!
//! The kernel's own build system is not used: Debian's copy only runs on the release of the kernel and with its
//! version of gcc. This does the part that a module of one file needs, with the agent's cross compiler. Such a
//! module cannot export symbols, and needs `MODULE_ALIAS` to be loaded for a device.

use crate::host::programs::run_program;
use crate::project::{LoadedBoard, LoadedRecipe};
use crate::root_fs::file_tree::{FileKind, FileNode, FileTree};
use crate::root_fs::packages::UnpackedPackages;
use crate::schema::Arch;
use anyhow::{Context, Result, bail, ensure};
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::path::Path;
use std::process::Command;

/// The options of the kernel's top Makefile that change the meaning of the code or its interface to the kernel.
const COMMON_FLAGS: &str = "-std=gnu11 -O2 -Wall -Wno-pointer-sign -Werror=implicit-function-declaration \
    -Werror=incompatible-pointer-types -nostdinc -D__KERNEL__ -DMODULE -fshort-wchar -funsigned-char -fms-extensions \
    -fno-common -fno-PIE -fno-strict-aliasing -fno-strict-overflow -fno-delete-null-pointer-checks \
    -fno-allow-store-data-races -fno-stack-protector -fno-asynchronous-unwind-tables -mlittle-endian";
/// Kernels with these options call or lay out a module differently.
const UNSUPPORTED_OPTIONS: [&str; 6] =
    ["CFI", "CFI_CLANG", "KASAN", "MODULE_SIG_FORCE", "RANDSTRUCT", "THUMB2_KERNEL"];
/// With `CONFIG_MODVERSIONS`, the kernel also checks the version of this symbol, which represents `struct module`.
const MODULE_LAYOUT_SYMBOL: &str = "module_layout";

/// What the kernel's loader needs to know about a module. `@VERSIONS@` has the checksums of its imports.
const METADATA_SOURCE: &str = r#"#define INCLUDE_VERMAGIC
#include <linux/module.h>
#include <linux/vermagic.h>
MODULE_INFO(name, KBUILD_MODNAME);
MODULE_INFO(vermagic, VERMAGIC_STRING);
MODULE_INFO(depends, "");
struct module __this_module __section(".gnu.linkonce.this_module") = {
    .name = KBUILD_MODNAME, .init = init_module, .exit = cleanup_module, .arch = MODULE_ARCH_INIT,
};
#ifdef CONFIG_MODVERSIONS
static const struct modversion_info versions[] __used __section("__versions") = { @VERSIONS@ };
#endif
"#;

/// The tools and options for an architecture.
struct KernelArch {
    /// The directory below `arch/`.
    directory: &'static str,
    /// The start of the names of gcc and binutils.
    triplet: &'static str,
    /// The options of the Makefile in that directory.
    flags: &'static str,
}

impl KernelArch {
    fn new(arch: Arch) -> Result<Self> {
        Ok(match arch {
            Arch::Arm64 => Self {
                directory: "arm64",
                triplet: "aarch64-linux-gnu",
                // A kernel with a shadow call stack keeps its address in x18.
                flags: "-mgeneral-regs-only -mno-outline-atomics -mbranch-protection=pac-ret+bti -fno-unwind-tables \
                        -fno-omit-frame-pointer -ffixed-x18 -Wa,-march=armv8.5-a -DARM64_ASM_ARCH=\"armv8.5-a\"",
            },
            Arch::Armhf => Self {
                directory: "arm",
                triplet: "arm-linux-gnueabihf",
                flags: "-marm -march=armv7-a -mabi=aapcs-linux -mfpu=vfp -msoft-float -mtp=cp15 -funwind-tables \
                        -fno-ipa-sra -D__LINUX_ARM_ARCH__=7 -Uarm",
            },
            Arch::Amd64 => bail!("kernel modules can only be compiled for ARM"),
        })
    }
}

/// Adds the modules of the recipes to the root file system, as `kernel/extra/NAME.ko`.
pub fn build_modules(
    board: &LoadedBoard,
    recipes: &[&LoadedRecipe],
    packages: &mut UnpackedPackages,
) -> Result<()> {
    let mut sources = Vec::new();
    for recipe in recipes {
        for source in &recipe.recipe.kernel.sources {
            sources.push(recipe.source_path(source)?);
        }
    }
    if sources.is_empty() {
        return Ok(());
    }
    let compiler = ModuleCompiler::new(KernelArch::new(board.board.arch)?, &packages.kernel_headers)?;
    let directory = format!("usr/lib/modules/{}", compiler.release);
    ensure!(
        packages.root.get(&directory).is_some(),
        "the headers are for the kernel {}, which is not that of the image",
        compiler.release
    );
    for source in sources {
        let name = source.file_stem().unwrap_or_default().to_string_lossy();
        let module = compiler.compile(&name, &source).with_context(|| source.display().to_string())?;
        packages
            .root
            .insert(&format!("{directory}/kernel/extra/{name}.ko"), FileNode::file(module, 0o644))?;
    }
    Ok(())
}

/// A directory with the kernel's headers. Tools run in it with relative paths, so that modules are reproducible.
struct ModuleCompiler {
    arch: KernelArch,
    directory: tempfile::TempDir,
    release: String,
}

impl ModuleCompiler {
    fn new(arch: KernelArch, headers: &FileTree) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        // One package has the headers of all kernels of a version, the other the generated ones. Their files differ.
        for (path, node) in headers.descendants("usr/src") {
            let (FileKind::File(bytes), Some(path)) = (&node.kind, path.splitn(4, '/').nth(3)) else {
                continue;
            };
            let target = directory.path().join(path);
            fs::create_dir_all(target.parent().unwrap_or(directory.path()))?;
            fs::write(&target, bytes).with_context(|| target.display().to_string())?;
        }
        let read = |path: &str| {
            fs::read_to_string(directory.path().join(path))
                .with_context(|| format!("the kernel's headers have no {path}"))
        };
        refuse_unsupported_options(&read("include/generated/autoconf.h")?)?;
        let release = read("include/generated/utsrelease.h")?;
        let release = release.split('"').nth(1).context("utsrelease.h has no release")?.to_owned();
        Ok(Self { arch, directory, release })
    }

    fn compile(&self, name: &str, source: &Path) -> Result<Vec<u8>> {
        let path = |name: &str| self.directory.path().join(name);
        fs::write(path("module.c"), fs::read(source)?)?;
        self.compile_object(name, "module")?;
        let imports = self.run("nm", &["--undefined-only", "--format=just-symbols", "module.o"])?;
        let versions = list_versions(&imports, &fs::read_to_string(path("Module.symvers"))?)?;
        fs::write(path("metadata.c"), METADATA_SOURCE.replace("@VERSIONS@", &versions))?;
        self.compile_object(name, "metadata")?;
        let script = format!("arch/{}/module.lds", self.arch.directory);
        self.run(
            "ld",
            &["-r", "-z", "noexecstack", "-T", &script, "-o", "module.ko", "module.o", "metadata.o"],
        )?;
        Ok(fs::read(path("module.ko"))?)
    }

    /// Compiles `FILE.c` to `FILE.o`.
    fn compile_object(&self, module_name: &str, file: &str) -> Result<()> {
        let (name, arch) = (module_name.replace('-', "_"), self.arch.directory);
        let mut arguments: Vec<String> = COMMON_FLAGS
            .split_whitespace()
            .chain(self.arch.flags.split_whitespace())
            .map(str::to_owned)
            .collect();
        for suffix in ["", "/uapi"] {
            for directory in [format!("arch/{arch}/include"), "include".to_owned()] {
                arguments
                    .extend([format!("-I{directory}{suffix}"), format!("-I{directory}/generated{suffix}")]);
            }
        }
        for header in ["compiler-version", "kconfig", "compiler_types"] {
            arguments.extend(["-include".to_owned(), format!("include/linux/{header}.h")]);
        }
        arguments.extend(["MODNAME", "BASENAME"].map(|variable| format!("-DKBUILD_{variable}=\"{name}\"")));
        arguments.extend([format!("-D__KBUILD_MODNAME={name}"), "-c".to_owned(), format!("{file}.c")]);
        self.run("gcc", &arguments.iter().map(String::as_str).collect::<Vec<_>>()).map(drop)
    }

    fn run(&self, tool: &str, arguments: &[&str]) -> Result<String> {
        let triplet = self.arch.triplet;
        let mut command = Command::new(format!("{triplet}-{tool}"));
        command.args(arguments).current_dir(self.directory.path());
        Ok(String::from_utf8(run_program(&mut command, &format!("gcc-{triplet}"))?)?)
    }
}

fn refuse_unsupported_options(autoconf: &str) -> Result<()> {
    match UNSUPPORTED_OPTIONS.iter().find(|option| autoconf.contains(&format!("#define CONFIG_{option} "))) {
        Some(option) => bail!("modules cannot be compiled for a kernel with CONFIG_{option}"),
        None => Ok(()),
    }
}

/// Returns the checksums of the imported symbols as C initializers. Fails if the kernel would not load the module
/// because it lacks a symbol.
fn list_versions(imports: &str, symvers: &str) -> Result<String> {
    let checksums: BTreeMap<&str, &str> = symvers
        .lines()
        .filter_map(|line| {
            let mut fields = line.split('\t');
            let checksum = fields.next()?;
            Some((fields.next()?, checksum))
        })
        .collect();
    let layout = checksums.contains_key(MODULE_LAYOUT_SYMBOL).then_some(MODULE_LAYOUT_SYMBOL);
    let mut versions = String::new();
    for symbol in imports.lines().filter(|symbol| *symbol != "__this_module").chain(layout) {
        let checksum =
            checksums.get(symbol).with_context(|| format!("the kernel does not export {symbol}"))?;
        write!(versions, "{{ {checksum}, \"{symbol}\" }},")?;
    }
    Ok(versions)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn imports_get_the_checksums_of_the_kernel() {
        let symvers =
            "0x1\tsysfs_emit\tvmlinux\tEXPORT_SYMBOL_GPL\t\n0x2\tmodule_layout\tvmlinux\tEXPORT_SYMBOL\t\n";
        let versions = list_versions("__this_module\nsysfs_emit\n", symvers).unwrap();
        assert_eq!(versions, r#"{ 0x1, "sysfs_emit" },{ 0x2, "module_layout" },"#);
        let error = list_versions("printf\n", symvers).unwrap_err();
        assert_eq!(error.to_string(), "the kernel does not export printf");
    }

    #[test]
    fn kernels_with_another_calling_convention_are_refused() {
        assert!(refuse_unsupported_options("#define CONFIG_RANDSTRUCT_NONE 1\n").is_ok());
        assert!(refuse_unsupported_options("#define CONFIG_CFI 1\n").is_err());
    }
}
