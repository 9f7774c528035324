//! `volume recover`: shows the plan, asks, and carries it out.

use super::bricks::read;
use crate::Context_;
use crate::print::table;
use anyhow::{Result, anyhow, bail, ensure};
use brickraft_management::protocol::Ask;
use brickraft_management::recovery::{Action, BrickReport, Report};

const SOURCE: &str = "source-brick";

/// `[HOST:/DIR...] [source-brick HOST:/DIR]... [force]`, as (bricks, sources, force).
fn parse(words: &[String]) -> Result<(Vec<String>, Vec<String>, bool)> {
    let parsed = read(words, &[SOURCE, "force"])?;
    ensure!(parsed.replica.is_none(), "leave out `replica`: the bricks record the number of copies");
    let mut sources = Vec::new();
    for (at, _) in words.iter().enumerate().filter(|(_, word)| *word == SOURCE) {
        match words.get(at + 1).filter(|next| parsed.bricks.contains(next)) {
            Some(brick) => sources.push(brick.clone()),
            None => bail!("{SOURCE} needs a brick, as in `{SOURCE} HOST:/DIR`"),
        }
    }
    Ok((parsed.bricks, sources, parsed.verbs.iter().any(|verb| verb == "force")))
}

pub(super) fn run(c: &Context_, name: &str, words: &[String], dry_run: bool) -> Result<()> {
    let failed = |e: &dyn std::fmt::Display| anyhow!("volume recover: {name}: failed: {e}");
    let (bricks, sources, force) = parse(words).map_err(|e| failed(&e))?;
    let ask = |agreed| -> Result<Report> {
        let ask = Ask::VolumeRecover { name: name.to_owned(), bricks: bricks.clone(), sources: sources.clone(), force, agreed };
        c.ask(&ask).map_err(|e| failed(&e))
    };
    let plan = ask(None)?;
    let typed = ["brickraft volume recover", name].into_iter().chain(words.iter().map(String::as_str).filter(|word| *word != "force"));
    let refusal = refusal(&plan, force, &typed.collect::<Vec<_>>().join(" "));
    if dry_run || (refusal.is_none() && !plan.changes) {
        let end = refusal.unwrap_or_else(|| if plan.changes { "Dry run: nothing was changed" } else { NOTHING }.into());
        c.print.show(&plan, |plan| text(plan) + &end);
        return Ok(());
    }
    if !c.print.json {
        c.print.show(&plan, text);
    }
    if let Some(why) = refusal {
        let losses = if c.print.json { plan.losses.iter().map(|loss| format!("{loss}. ")).collect() } else { String::new() };
        return Err(failed(&(losses + &why)));
    }
    if !c.confirm("The volume's records will be replaced. Do you want to continue?")? {
        return Ok(());
    }
    let done = ask(Some(plan.decisions()))?;
    c.print.show(&done, |_| format!("volume recover: {name}: success; `brickraft status` shows the progress of the heals"));
    Ok(())
}

const NOTHING: &str = "The records match the bricks: nothing to recover";

/// Why the plan cannot be carried out as it was `typed`.
fn refusal(plan: &Report, force: bool, typed: &str) -> Option<String> {
    if let Some(bricks) = plan.diverged.first() {
        return Some(format!(
            "{} have diverged: each has changes that another lacks. Nothing was changed. Save what you need with `brickraft brick export`, \
             then choose the copy to keep: {typed} {SOURCE} HOST:/DIR force",
            bricks.join(" and ")
        ));
    }
    (!force && !plan.losses.is_empty()).then(|| format!("Nothing was changed. To accept the loss: {typed} force"))
}

fn text(plan: &Report) -> String {
    let row = |brick: &BrickReport| {
        let action = match brick.action {
            Action::Keep => "unchanged",
            Action::Source => "source",
            Action::Heal => "heal from the source",
            Action::Overwrite => "OVERWRITE from the source",
            Action::Missing => "missing",
        };
        vec![brick.name.clone(), brick.group.to_string(), action.into(), brick.found.clone()]
    };
    let mut text = table(&["Brick", "Group", "Action", "Found"], &plan.bricks.iter().map(row).collect::<Vec<_>>());
    text.extend(plan.notes.iter().map(|note| format!("Note: {note}\n")));
    text.extend(plan.losses.iter().map(|loss| format!("DATA LOSS: {loss}\n")));
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::volume::words;

    #[test]
    fn bricks_sources_and_force_are_read_in_any_order() {
        assert_eq!(parse(&[]).expect("nothing"), (Vec::new(), Vec::new(), false));
        assert_eq!(parse(&words("force a:/x source-brick b:/y")).expect("all"), (words("a:/x b:/y"), words("b:/y"), true));
        for (typed, answer) in [("source-brick force", "needs a brick"), ("source-brik a:/x", "did you mean"), ("replica 2", "leave out")] {
            let why = parse(&words(typed)).expect_err(typed).to_string();
            assert!(why.contains(answer), "{typed}: {why}");
        }
    }
}
