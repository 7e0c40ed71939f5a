//! Finds the claims that have to be on one node, because pods use them together.

/// Appends the claims that share a pod with one of `names`, also through further claims. Each group has the claims of one pod.
pub fn add_related_claims<Name: Clone + PartialEq>(names: &mut Vec<Name>, groups: &[Vec<Name>]) {
    let mut index = 0;
    while let Some(known) = names.get(index).cloned() {
        for name in groups.iter().filter(|group| group.contains(&known)).flatten() {
            if !names.contains(name) {
                names.push(name.clone());
            }
        }
        index += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claims_are_related_through_a_chain_of_pods() {
        let mut names = vec!["a"];
        add_related_claims(&mut names, &[["c", "d"], ["x", "y"], ["b", "c"], ["a", "b"]].map(Vec::from));
        assert_eq!(names, ["a", "b", "c", "d"]);
    }
}
