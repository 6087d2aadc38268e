//! The files of dmux/dashboard/pages, embedded in the binary.

macro_rules! files {
    ($($name:literal),* $(,)?) => {
        &[$(($name, include_str!(concat!("../../../../dashboard/pages/", $name)))),*]
    };
}

const FILES: &[(&str, &str)] = files![
    "api.js",
    "changes.js",
    "charts.js",
    "details.js",
    "dom.js",
    "drawing.js",
    "example.js",
    "findings.js",
    "icon.svg",
    "index.html",
    "labels.js",
    "layout.js",
    "lists.js",
    "machines.js",
    "main.js",
    "map.js",
    "route.js",
    "status.js",
    "style.css",
    "table.js",
    "trace.js",
    "uplot/uPlot.iife.min.js",
    "uplot/uPlot.min.css",
];

/// The media type and the content of the file at a path.
pub fn file(path: &str) -> Option<(&'static str, &'static str)> {
    let wanted = if path == "/" { "index.html" } else { path.strip_prefix('/')? };
    let (name, content) = FILES.iter().find(|(name, _)| *name == wanted)?;
    let media_type = match name.rsplit_once('.')?.1 {
        "html" => "text/html; charset=utf-8",
        "css" => "text/css; charset=utf-8",
        "svg" => "image/svg+xml",
        _ => "text/javascript; charset=utf-8",
    };
    Some((media_type, content))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_file_of_the_folder_is_served_and_nothing_else() {
        let folder = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../dashboard/pages")).expect("a folder");
        for entry in folder.map(|entry| entry.expect("a file")).filter(|entry| entry.path().is_file()) {
            let name = entry.file_name().into_string().expect("UTF-8");
            assert_eq!(file(&format!("/{name}")).is_some(), !name.ends_with(".d.ts"), "{name}");
        }
        assert_eq!(file("/"), file("/index.html"));
        assert_eq!(file("/../package.json"), None);
    }
}
