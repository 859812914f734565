//! Turns the findings of all checks into the one list of problems that users see: one problem for each cause.
//!
//! Each check names the problems that would explain what it has found. It does not know whether they exist.

use std::collections::{BTreeMap, BTreeSet};

use shoal_protocol::status::{Problem, UnderReplicatedService};

use super::findings::one_line;

/// Returns the problem of a service that lacks tasks.
pub fn of_service(service: &UnderReplicatedService) -> Problem {
    let UnderReplicatedService {
        id,
        name,
        running,
        desired,
        reason,
        causes,
    } = service;
    let message = format!(
        "service {name} runs {running} of {desired} tasks: {}",
        one_line(reason)
    );

    let problem = Problem::new(format!("{}{id}", Problem::SERVICE), message);
    problem.about(name).caused_by(causes.iter().cloned())
}

/// Makes each problem that another one explains a consequence of its first cause. So is each further one with the same key.
pub fn by_cause(problems: Vec<Problem>) -> Vec<Problem> {
    let mut positions = BTreeMap::new();
    for (position, problem) in problems.iter().enumerate() {
        positions.entry(problem.key.as_str()).or_insert(position);
    }
    let roots = Vec::from_iter(
        problems
            .iter()
            .map(|problem| root_of(problem, &problems, &positions)),
    );

    let mut listed = BTreeMap::new();
    let mut consequences = Vec::new();
    for ((position, problem), root) in problems.into_iter().enumerate().zip(roots) {
        if position == root {
            listed.insert(position, problem);
        } else {
            consequences.push((root, problem));
        }
    }

    consequences.sort_by_key(|(_, problem)| rank(problem));
    for (root, consequence) in consequences {
        let root = listed.get_mut(&root).expect("a root is its own root");
        root.consequences.push(consequence);
    }

    let mut list = Vec::from_iter(listed.into_values());
    list.sort_by_key(rank);
    list
}

/// Returns the position of the problem at the end of a chain of causes. Of a cycle, it is the first one.
fn root_of(problem: &Problem, problems: &[Problem], positions: &BTreeMap<&str, usize>) -> usize {
    let mut chain = vec![positions[problem.key.as_str()]];
    let mut seen = BTreeSet::from([chain[0]]);
    loop {
        let last = chain[chain.len() - 1];
        let mut causes = problems[last].causes.iter();
        let Some(&cause) = causes.find_map(|key| positions.get(key.as_str())) else {
            return last;
        };

        if !seen.insert(cause) {
            let cycle = chain.iter().skip_while(|position| **position != cause);
            return cycle.copied().min().unwrap_or(cause);
        }
        chain.push(cause);
    }
}

/// Orders problems by how much of the cluster they affect, and then by what visitors notice.
fn rank(problem: &Problem) -> usize {
    let prefixes = [
        Problem::QUORUM,
        Problem::NODE,
        Problem::UNFIT,
        Problem::SERVICE,
        Problem::ROUTE,
    ];
    let position = prefixes
        .iter()
        .position(|prefix| problem.key.starts_with(prefix));
    position.unwrap_or(prefixes.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Groups problems that are written as `key<cause,cause`, and returns each as `key>consequence,consequence`.
    fn grouped(problems: &str) -> String {
        let problems = problems.split(' ').map(|text| {
            let (key, causes) = text.split_once('<').unwrap_or((text, ""));
            Problem::new(key, "").caused_by(causes.split(',').map(str::to_owned))
        });
        let list = by_cause(problems.collect()).into_iter().map(|problem| {
            let keys = Vec::from_iter(problem.consequences.iter().map(|other| other.key.as_str()));
            format!("{}>{}", problem.key, keys.join(","))
        });
        Vec::from_iter(list).join(" ")
    }

    #[test]
    fn each_cause_is_one_problem() {
        for (name, problems, want) in [
            (
                "a lost machine",
                "standby/db<node/2,node/3 route/a<service/db service/db<standby/db node/2",
                "node/2>service/db,route/a,standby/db",
            ),
            (
                "an unrelated failure",
                "service/a<node/1 node/2",
                "node/2> service/a>",
            ),
            (
                "a lost quorum",
                "node/2<quorum node/3<quorum quorum service/a<node/3",
                "quorum>node/2,node/3,service/a",
            ),
            (
                "one key twice",
                "service/a<node/2 service/a node/2",
                "node/2>service/a,service/a",
            ),
            ("a cycle", "c<b a<b b<a", "a>c,b"),
        ] {
            assert_eq!(grouped(problems), want, "{name}");
        }
    }
}
