//! What `aws-config` does not tell about AWS's shared files: a profile's S3 endpoint, and the line that it cannot read.

/// A line that is not blank or a comment.
enum Line<'a> {
    Section(&'a str),
    /// An indented property belongs to the one before it.
    Property {
        name: &'a str,
        value: &'a str,
        is_indented: bool,
    },
    Other {
        is_indented: bool,
    },
}

fn lines(text: &str) -> impl Iterator<Item = (usize, Line<'_>)> {
    (1..).zip(text.lines()).filter_map(|(number, line)| {
        let trimmed = line.trim();
        let is_indented = line.starts_with([' ', '\t']);
        let section = trimmed.strip_prefix('[').and_then(|rest| rest.split_once(']'));
        let line = match (section, trimmed.split_once('=')) {
            _ if trimmed.is_empty() || trimmed.starts_with(['#', ';']) => return None,
            (Some((name, _)), _) => Line::Section(name),
            (None, Some((name, value))) => Line::Property { name: name.trim(), value: value.trim(), is_indented },
            (None, None) => Line::Other { is_indented },
        };
        Some((number, line))
    })
}

/// The first line that AWS's command line accepts and its SDK for Rust does not, with the remedy.
pub(super) fn unreadable_line(text: &str) -> Option<(usize, &'static str)> {
    let mut follows_section = false;
    lines(text).find_map(|(number, line)| {
        let is_first = std::mem::replace(&mut follows_section, matches!(line, Line::Section(_)));
        match line {
            Line::Property { is_indented: true, .. } if is_first => Some((number, "remove the indentation")),
            Line::Other { is_indented: false } => Some((number, "write NAME = VALUE")),
            _ => None,
        }
    })
}

/// The value of `wanted` in a section, at the top or nested under the property `under`.
fn property<'a>(text: &'a str, section: &[&str], under: Option<&str>, wanted: &str) -> Option<&'a str> {
    let mut is_inside = false;
    let mut parent = None;
    let mut found = None;
    for (_, line) in lines(text) {
        match line {
            Line::Section(name) => {
                is_inside = name.split_whitespace().eq(section.iter().copied());
                parent = None;
            }
            Line::Property { name, value, is_indented } if is_inside => {
                let nested_in = if is_indented { parent } else { None };
                if name == wanted && nested_in == under {
                    found = value.split_whitespace().next();
                }
                parent = nested_in.or(Some(name));
            }
            _ => {}
        }
    }
    found
}

/// The S3 endpoint of `profile` in the texts of the config file and the credentials file.
pub(super) fn s3_endpoint<'a>(config: &'a str, credentials: &'a str, profile: &str) -> Option<&'a str> {
    let of_profile = |name| {
        property(credentials, &[profile], None, name)
            .or_else(|| property(config, &["profile", profile], None, name))
            .or_else(|| if profile == "default" { property(config, &["default"], None, name) } else { None })
    };
    if of_profile("ignore_configured_endpoint_urls").is_some_and(|value| value.eq_ignore_ascii_case("true")) {
        return None;
    }

    let of_service =
        of_profile("services").and_then(|name| property(config, &["services", name], Some("s3"), "endpoint_url"));
    of_service.or_else(|| of_profile("endpoint_url"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONFIG: &str = "[default]\nendpoint_url = https://a # comment\n[profile  b]\nservices=own\nendpoint_url=https://no\n\
        [services own]\nsts =\n  endpoint_url = https://no\ns3 =\n  endpoint_url = https://b\n\
        [profile c]\nsts =\n  endpoint_url = https://no\n[profile d]\nendpoint_url=https://no\nignore_configured_endpoint_urls=true\n";

    #[test]
    fn the_endpoint_is_that_of_the_selected_profile_and_of_s3() {
        let found =
            ["default", "b", "c", "d", "e"].map(|profile| s3_endpoint(CONFIG, "[e]\nendpoint_url=https://e", profile));
        assert_eq!(found, [Some("https://a"), Some("https://b"), None, None, Some("https://e")]);
    }

    #[test]
    fn only_lines_that_the_sdk_refuses_are_reported() {
        let number = |text| unreadable_line(text).map(|(number, _)| number);
        assert_eq!([CONFIG, "[a]\n  # comment\nb = c\n  continued\n"].map(number), [None, None]);
        assert_eq!(["[a]\n\n  b = c", "[a]\nb = c\n[d]\nregion: x"].map(number), [Some(3), Some(4)]);
    }
}
