//! The Compose loader. A zero byte separates two files, and every other path has the content of the second.
#![no_main]

use libfuzzer_sys::fuzz_target;
use shoal_compose::Request;

fuzz_target!(|input: &[u8]| {
    let mut parts = input.splitn(2, |byte| *byte == 0);
    let (first, second) = (parts.next().unwrap_or_default(), parts.next());
    let names = ["a.yml", "b.yml"].map(str::to_owned);

    let request = Request {
        files: &names[..1 + usize::from(second.is_some())],
        env_files: &[],
        profiles: &[],
        name: Some("app"),
        project_directory: None,
        working_directory: "/srv/app",
        environment: &[("HOME".to_owned(), "/root".to_owned())].into(),
        interpolates: true,
        read_file: &|path| match path {
            "/srv/app/a.yml" => Ok(first.to_vec()),
            "/srv/app/.env" => Ok(b"SET=1\n".to_vec()),
            _ => Ok(second.unwrap_or(b"A=1\n").to_vec()),
        },
    };
    let _ = shoal_compose::config(&request);
    let _ = shoal_compose::stack(&request);
});
