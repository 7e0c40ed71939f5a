//! Resolves the targets of jumps.

use crate::Instruction;
use std::collections::BTreeMap;

/// Collects the instructions of a program whose jumps name their targets.
#[derive(Debug, Default)]
pub struct Assembler {
    code: Vec<Instruction>,
    jumps: Vec<(usize, &'static str)>,
    labels: BTreeMap<&'static str, usize>,
}

impl Assembler {
    pub fn push(&mut self, instructions: impl IntoIterator<Item = Instruction>) {
        self.code.extend(instructions);
    }

    /// Adds a jump to a label, which can follow later.
    pub fn jump(&mut self, jump: Instruction, label: &'static str) {
        self.jumps.push((self.code.len(), label));
        self.code.push(jump);
    }

    /// Names the next instruction.
    pub fn label(&mut self, name: &'static str) {
        self.labels.insert(name, self.code.len());
    }

    /// Returns the program. The kernel refuses it if a label is missing, because the jump leads out of it.
    pub fn finish(mut self) -> Vec<Instruction> {
        for (index, label) in self.jumps {
            let target = self.labels.get(label).copied().unwrap_or(usize::MAX);
            let distance = i16::try_from(target.saturating_sub(index + 1)).unwrap_or(i16::MAX);
            self.code[index] = self.code[index].over(distance);
        }
        self.code
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Register::R0;

    #[test]
    fn jumps_lead_to_their_labels() {
        let mut assembler = Assembler::default();
        assembler.jump(Instruction::jump_if_equal(R0, 1), "end");
        assembler.jump(Instruction::jump(), "next");
        assembler.push([Instruction::set(R0, 2)]);
        assembler.label("next");
        assembler.push([Instruction::set(R0, 3)]);
        assembler.label("end");
        assembler.push([Instruction::exit()]);
        let expected = [
            Instruction::jump_if_equal(R0, 1).over(3),
            Instruction::jump().over(1),
            Instruction::set(R0, 2),
            Instruction::set(R0, 3),
            Instruction::exit(),
        ];
        assert_eq!(assembler.finish(), expected);
    }
}
