//! The life of a cell that is installed as in docs/install.md, and repaired as in docs/machines.md.
//!
//! Machines 1 to 3 are schedulers and hosts, with simulated VMs. Machine 4 is a laptop.

use berth_tests::cell::Cell;
use berth_tests::claims::{Claims, claim};
use berth_tests::install::refused;
use berth_tests::machines::{DISK_MIB, Machines, NAS, join_commands};
use berth_tests::namespaces::ran_as_root;
use rand::seq::SliceRandom as _;

const ALL: [usize; 3] = [1, 2, 3];
const LAPTOP: usize = 4;
const INIT: &str = "berth init --set hypervisor=simulated";

#[test]
fn installed_cell_outlives_each_of_its_machines() {
    if ran_as_root() {
        return;
    }
    let (_claims, cell) = (Claims::begin(), &Machines::create("in", 61, 4));
    install(cell);
    remove_user(cell);
    log_in(cell);
    ALL.into_iter().for_each(|n| lose_and_reinstall(cell, n));
    ALL.into_iter().for_each(|n| readdress(cell, n));
    cut_all_power(cell);
    fill_disks(cell);
    move_clocks(cell);
    cut_all_power(cell);
}

fn install(cell: &Machines) {
    claim("the printed commands install three machines, and a join checks its name and mounts");
    let joins = join_commands(&cell.ok(1, &format!("{INIT} --dns-name berth.example")));
    cell.mount_nas(1);
    cell.ok(1, &format!("berth datastore add shared={NAS}"));
    refused(&cell.run(2, &format!("{} --name h1", joins[0])), "--replace");
    refused(&cell.run(2, &format!("{} --name h1 --replace", joins[0])), "a token for it");
    refused(&cell.run(2, &format!("{} --datastore shared={NAS}", joins[0])), "mount it");
    for n in [2, 3] {
        cell.ok(n, &format!("{}; {}", joins[0], joins[n - 1]));
        refused(&cell.run(n, &format!("berth datastore add shared={NAS}")), "mount it");
        assert_eq!(cell.ok(n, &format!("ls -A {NAS}")), "");
        cell.mount_nas(n);
        cell.ok(n, &format!("berth datastore add shared={NAS}"));
    }
    cell.ok(2, "berth context create --user bob --file $COMMON/bob.tar");
    cell.ok(LAPTOP, "for n in 1 2 3; do echo 10.84.61.$n berth.example; done > /etc/hosts");
    cell.ok(LAPTOP, "docker context import berth $COMMON/bob.tar; docker context use berth");
    cell.ok(
        1,
        "cp -a ~/.config/berth/client.toml $COMMON; cp ~/.docker/contexts/tls/*/docker/* $COMMON",
    );
    cell.ok(LAPTOP, r#"mkdir -p ~/.config/berth; sed "s|/var/.*/docker|$COMMON|" $COMMON/client.toml > ~/.config/berth/client.toml"#);
    cell.ok(LAPTOP, &format!("docker load -i {}", Cell::image_archive("busybox").display()));
    cell.ok(
        LAPTOP,
        "docker run -d --pull=never --name web --restart always -v data:/data busybox forever",
    );
    await_health(cell);
    // The schedulers take turns, so the time of day decides which of them is first.
    let has_backup =
        |n: &usize| cell.run(*n, "ls /var/lib/berth/scheduler-backups/*.backup").code == Some(0);
    berth_tests::wait::until(std::time::Duration::from_secs(150), "a backup", || {
        ALL.into_iter().find(has_backup).ok_or_else(|| "no scheduler has one".to_owned())
    });
}

fn await_health(cell: &Machines) {
    cell.until(LAPTOP, "status=$(berth status || true); echo \"$status\"; [[ $status =~ Health\\ +ok.*3\\ of\\ 3\\ up.*3\\ connected ]]");
    cell.until(LAPTOP, "docker ps -a | grep ' Up .*web'");
}

fn remove_user(cell: &Machines) {
    claim("one command removes a person's certificates and tokens, and no others");
    cell.ok(3, "berth context create --user carol --file $COMMON/carol.tar");
    cell.ok(3, "berth ca issue --directory /etc/berth/pki --role client --id carol --out $COMMON");
    let carol = "--certificate $COMMON/client-carol.pem --key $COMMON/client-carol.key";
    let own = cell.ok(LAPTOP, &format!("berth token create own --role admin {carol}"));
    let robot = cell
        .ok(LAPTOP, &format!("berth token create robot --holder ci --role viewer --token {own}"));
    cell.ok(
        LAPTOP,
        "docker context import carol $COMMON/carol.tar; docker -c carol network create hers",
    );
    let audit = cell.ok(LAPTOP, "berth audit --principal carol");
    assert!(
        ["token/own", "client/carol", "/networks/create"].iter().all(|it| audit.contains(it)),
        "{audit}"
    );
    refused(&cell.run(LAPTOP, "berth user remove caroll"), "no valid credential");
    refused(&cell.run(LAPTOP, "berth ca revoke --role client --id caroll"), "no known certificate");
    let removed = cell.ok(LAPTOP, "berth user remove carol");
    assert!(removed.matches("\ncarol ").count() == 3 && removed.contains("robot"), "{removed}");
    refused(&cell.run(LAPTOP, "docker -c carol ps"), "revoked");
    refused(&cell.run(LAPTOP, &format!("berth get hosts --token {own}")), "revoked");
    refused(&cell.run(LAPTOP, &format!("berth get hosts {carol}")), "");
    cell.ok(LAPTOP, &format!("docker ps; berth get hosts --token {robot}"));
    for entry in [
        "carol .* denied",
        "root .*/v1/certificates .*endpoint/default carol",
        "root .*/v1/revocations .*caroll",
        "root .*token/berth-init-scheduler-2 .*/v1/join .*scheduler/2",
        "scheduler/2 .*ca.key",
    ] {
        cell.until(LAPTOP, &format!("berth audit -n 1000 | grep '{entry}'"));
    }
}

/// Signs a certificate for `*.corp.example` with the serial number `$1`.
const SIGN: &str = "sign() { openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 90 -subj /CN=berth \
    -addext subjectAltName=DNS:*.corp.example -addext basicConstraints=CA:FALSE -set_serial $1 \
    -CA $COMMON/corp.pem -CAkey $COMMON/corp.key -keyout /etc/berth/public.key -out /etc/berth/public.pem; }";
/// Starts a command of a user who has nothing yet, on a machine that trusts the company's CA.
const DANA: &str =
    "export HOME=/var/lib/home/dana SSL_CERT_FILE=$COMMON/corp.pem; unset DOCKER_CONFIG";

fn log_in(cell: &Machines) {
    claim("a company's certificate serves both APIs under its name, and is reloaded");
    let dana = |line: &str| cell.run(LAPTOP, &format!("{DANA}; {line}"));
    let as_dana = |line: &str| cell.ok(LAPTOP, &format!("{DANA}; {line}"));
    let serves = |serial: u8| {
        for port in [7101, 7111] {
            let connect =
                format!("openssl s_client -connect berth.corp.example:{port} < /dev/null");
            cell.until(
                LAPTOP,
                &format!("{connect} | openssl x509 -noout -serial | grep =0{serial}$"),
            );
        }
    };
    cell.ok(LAPTOP, "echo 10.84.61.1 berth.corp.example >> /etc/hosts");
    cell.ok(1, "openssl req -x509 -newkey ed25519 -nodes -subj /CN=corp -keyout $COMMON/corp.key -out $COMMON/corp.pem");
    cell.ok(1, &format!("{SIGN}; sign 1"));
    let section =
        r#"[public_tls]\ncertificate = "/etc/berth/public.pem"\nkey = "/etc/berth/public.key""#;
    cell.ok(1, &format!("echo -e '{section}' >> /etc/berth/scheduler.toml; systemctl restart berth-scheduler.service"));
    serves(1);
    cell.ok(1, "cp $COMMON/corp.key /etc/berth/public.key");
    cell.until(LAPTOP, "berth status --api https://berth.corp.example:7101 | grep 'public certificate.*does not match'");
    serves(1);
    cell.ok(1, "systemctl restart berth-scheduler.service");
    serves(1);
    cell.ok(1, &format!("{SIGN}; sign 2"));
    serves(2);

    claim("a login sets up both programs with the rights of its token, and ends with it");
    cell.ok(LAPTOP, "umask 077; for role in operator viewer; do berth token create $role --role $role --endpoint default --holder dana > $COMMON/$role; done");
    as_dana("berth login berth.corp.example --token-file $COMMON/operator");
    as_dana(
        "docker network create danas; docker ps | grep web; berth get container-vms | grep web; berth ui --no-browser",
    );
    refused(&dana("berth get hosts"), "your own endpoint");
    as_dana("berth get container-vms --api https://10.84.61.3:7101");
    let without_company_ca =
        "unset SSL_CERT_FILE; berth login berth.corp.example --ca $COMMON/ca.pem";
    as_dana(&format!(
        "{without_company_ca} --token-file $COMMON/viewer --name third; docker ps; berth context delete third"
    ));
    let by_address = "berth login 10.84.61.2 --name second --token-file $COMMON/viewer";
    refused(&dana(&format!("{by_address} < /dev/null")), "--fingerprint");
    refused(
        &dana(&format!("{by_address} --fingerprint {}", "0".repeat(64))),
        "another fingerprint",
    );
    let digest = "$(openssl x509 -noout -fingerprint -sha256 -in $COMMON/ca.pem | cut -d= -f2)";
    as_dana(&format!(
        "{by_address} --fingerprint {digest}; berth context list | grep 'second \\*'"
    ));
    refused(&dana("docker network rm danas"), "a viewer");
    as_dana("berth context use berth.corp.example; docker network rm danas");
    cell.ok(LAPTOP, "berth token revoke viewer");
    refused(&dana("docker -c second ps"), "revoked");

    claim("an imported context serves `berth` and the console, until its user is removed");
    cell.ok(2, "berth context create --user dana --file $COMMON/dana.tar");
    as_dana(
        "berth context use default; docker context import own $COMMON/dana.tar; docker context use own",
    );
    let link = as_dana("berth get container-vms | grep -q web; berth ui --no-browser");
    let console = format!(
        "berth get container-vms --context own --token {}",
        link.rsplit('=').next().expect("a token")
    );
    as_dana(&console);
    cell.ok(LAPTOP, "berth ca revoke --role client --id dana");
    refused(&dana(&console.replace("own", "berth.corp.example")), "revoked");
    cell.ok(LAPTOP, "berth user delete dana");
    refused(&dana("docker -c berth.corp.example ps"), "revoked");
    refused(&dana("berth status --context berth.corp.example"), "revoked");
    assert_eq!(
        as_dana(
            "berth context delete own second berth.corp.example > /dev/null; docker context ls -q"
        ),
        "default"
    );
    await_health(cell);
}

fn lose_and_reinstall(cell: &Machines, n: usize) {
    claim(&format!("the cell works without machine {n}, and takes it back with an empty disk"));
    cell.cut_power(n);
    let survivor = n % 3 + 1;
    cell.until(LAPTOP, &format!("berth status | grep 'h{n} .*dead'; berth get vms | grep 'web .*running' | grep -v ' h{n} '"));
    cell.ok(survivor, "berth doctor; HOME=/nonexistent berth replica list");
    let preview = format!("berth host reboot h{survivor} --dry-run");
    cell.until(
        survivor,
        &format!("{preview} | grep 'no leader without h{survivor}, because only 1 of 3'"),
    );
    let joins = join_commands(&cell.ok(survivor, "berth init"));
    cell.erase(n);
    cell.boot(n);
    cell.mount_nas(n);
    refused(&cell.run(n, &joins[1].replace(&format!("--replace={n}"), "")), "--replace");
    cell.ok(n, &format!("{}; {} --datastore shared={NAS}", joins[1], joins[2]));
    cell.ok(n, &format!("berth datastore forget h{n}-local"));
    await_health(cell);
    assert!(!cell.ok(survivor, &preview).contains("no leader"));
}

fn readdress(cell: &Machines, n: usize) {
    claim(&format!("machine {n} gets another address"));
    let (old, new) = (format!("10.84.61.{n}"), format!("10.84.61.10{n}"));
    refused(&cell.run(n, &format!("berth readdress {new}")), "nothing was changed");
    cell.ok(n, &format!("ip address del {old}/24 dev eth0; ip address add {new}/24 dev eth0; berth readdress {new}"));
    cell.until(n, "docker --context berth ps; berth doctor");
    cell.ok(LAPTOP, &format!("sed -i 's/{old} /{new} /' /etc/hosts"));
    await_health(cell);
}

fn cut_all_power(cell: &Machines) {
    let mut order = ALL;
    order.shuffle(&mut rand::rng());
    claim(&format!(
        "all machines return from a power cut in the order {order:?}, and the NAS last"
    ));
    ALL.into_iter().for_each(|n| cell.cut_power(n));
    order.into_iter().for_each(|n| cell.boot(n));
    cell.until(LAPTOP, "berth status | grep 'datastore shared'");
    order.into_iter().for_each(|n| cell.mount_nas(n));
    await_health(cell);
}

fn fill_disks(cell: &Machines) {
    claim("full disks show in the status, allow a revocation, and do no lasting harm");
    ALL.into_iter().for_each(|n| cell.disk(n).shrink_to_free_mib(0));
    cell.until(LAPTOP, "berth status | grep 'disk is nearly full'");
    cell.until(2, "HOME=/nonexistent berth user remove ci");
    ALL.into_iter().for_each(|n| cell.disk(n).grow_to_mib(DISK_MIB));
    await_health(cell);
}

fn move_clocks(cell: &Machines) {
    claim(
        "a leader whose clock is ahead accepts fresh tokens, and its certificates can be revoked",
    );
    cell.until(1, "berth replica transfer 4");
    cell.set_clock(1, "+5h");
    cell.until(LAPTOP, "berth status | grep 'scheduler 4 has a clock'");
    cell.ok(1, "berth get hosts --api https://10.84.61.101:7101 --token $(berth token create brief --role viewer --expires 5m)");
    cell.ok(1, "berth ca issue --directory /etc/berth/pki --role client --id dan --out $COMMON");
    let as_dan =
        "berth get hosts --certificate $COMMON/client-dan.pem --key $COMMON/client-dan.key";
    cell.ok(LAPTOP, &format!("{as_dan}; berth user remove dan"));
    refused(&cell.run(LAPTOP, as_dan), "");
    jump_a_year(cell, &ALL);
    await_health(cell);
}

fn jump_a_year(cell: &Machines, machines: &[usize]) {
    claim("tokens, certificates and restarts work after all clocks were a year ahead");
    cell.ok(1, "echo $(hostname -I) h1 > /etc/hosts");
    let earlier = format!(
        "berth get hosts --token {}",
        cell.ok(1, "berth token create month --role viewer --expires 30d")
    );
    cell.ok(1, "berth context create --user eve --docker-host h1:7111 --file $COMMON/eve.tar");
    machines.iter().for_each(|n| cell.set_clock(*n, "+365d"));
    cell.until(1, &format!("! {earlier}"));
    cell.until(1, "berth user remove eve");
    cell.until(
        1,
        "docker -c berth create --pull=never --name loop --restart always busybox sh -c 'exit 1'",
    );
    cell.until(1, "docker -c berth start loop");
    machines.iter().for_each(|n| cell.set_clock(*n, "+0"));
    cell.until(1, &earlier);
    refused(&cell.run(1, "docker context import old $COMMON/eve.tar; docker -c old ps"), "revoked");
    cell.ok(1, "berth context create --user eve --docker-host h1:7111 --file $COMMON/eve.tar; docker context import new $COMMON/eve.tar");
    let count = "docker -c new inspect -f '{{.RestartCount}}' loop";
    cell.until(1, &format!("[ $({count}) -gt {} ]", cell.ok(1, count)));
    cell.ok(1, "docker -c new rm -f loop");
}

#[test]
fn single_scheduler_survives_a_wrong_clock_and_a_move_and_shares_its_key_later() {
    if ran_as_root() {
        return;
    }
    let (_claims, cell) = (Claims::begin(), &Machines::create("is", 62, 2));
    cell.mount_nas(1);
    let joins = join_commands(&cell.ok(1, &format!("{INIT} --datastore shared={NAS}")));
    cell.ok(1, &format!("docker -c berth load -i {}", Cell::image_archive("busybox").display()));
    cell.ok(2, &joins[0]);
    jump_a_year(cell, &[1]);

    claim("a datastore that was configured by hand is used once it is mounted");
    let table = format!("[[datastores]]\nname = \"shared\"\npath = \"{NAS}\"");
    cell.ok(2, &format!("echo '{table}' | tee -a /etc/berth/{{node,keeper}}.toml; systemctl restart berth-{{keeper,node}}.service"));
    cell.until(1, "berth status | grep 'h2 .*is rejected'");
    cell.mount_nas(2);
    cell.until(1, &format!("berth get hosts | grep 'h2 .* connected'; [ $(ls {NAS}/leases | grep -c '^host-[0-9a-f]*$') = 2 ]"));

    claim("a host follows the only scheduler to its new address");
    cell.ok(1, "ip address del 10.84.62.1/24 dev eth0; ip address add 10.84.62.9/24 dev eth0");
    [1, 2].into_iter().for_each(|n| drop(cell.ok(n, "berth readdress 10.84.62.1=10.84.62.9")));

    claim("a scheduler gets the CA's key and the common name only once the admin shares them");
    cell.ok(2, &join_commands(&cell.ok(1, "berth ca share --off; berth init"))[1]);
    // Earlier releases wrote no such section for a joined scheduler.
    cell.ok(2, "sed -i '/^.join.$/,/^$/d' /etc/berth/scheduler.toml; systemctl restart berth-scheduler.service");
    refused(&cell.run(2, "berth context create"), "berth ca share");
    cell.until(1, "berth ca share --dns-name berth.example");
    cell.ok(
        2,
        "echo 10.84.62.2 berth.example > /etc/hosts; berth context create; docker -c berth ps",
    );

    claim("expiries are announced, and schedulers renew their expired certificates");
    for (offset, warning) in [("+810d", "of eve expires in"), ("+3600d", "CA that expires")] {
        for n in [1, 2] {
            cell.cut_power(n);
            cell.set_clock(n, offset);
            cell.boot(n);
        }
        cell.until(1, &format!("HOME=/nonexistent berth status | grep '{warning}'"));
    }
}

#[test]
fn installed_cell_survives_a_rotation_of_its_ca_and_a_restore_on_a_new_machine() {
    if ran_as_root() {
        return;
    }
    let (_claims, cell) = (Claims::begin(), &Machines::create("ic", 64, 2));
    let joins = join_commands(&cell.ok(1, INIT));

    claim("a clock that is behind is named, and replaces no certificate");
    [1, 2].into_iter().for_each(|n| cell.set_clock(n, "-3650d"));
    refused(&cell.run(2, &joins[0]), "clock");
    refused(&cell.run(1, "berth context create --admin"), "clock");
    [1, 2].into_iter().for_each(|n| cell.set_clock(n, "+0"));
    cell.until(1, "berth status");
    cell.ok(1, "FAKETIME=+830d berth context create --user late --file $COMMON/late.tar");
    let joins = join_commands(&cell.until(1, "berth init"));
    cell.ok(2, &format!("{}; {}", joins[0], joins[1]));
    rotate_secret_key(cell);
    rotate_ca(cell);
    restore_on_new_machine(cell);
}

fn rotate_secret_key(cell: &Machines) {
    claim("secrets move to a new key only once every scheduler has it");
    let before =
        cell.ok(1, "echo text | berth secret create kept - > /dev/null; berth secret list");
    cell.ok(1, "berth secret-key new; cp /etc/berth/secret-keys $COMMON/both-keys");
    refused(&cell.run(1, "berth secret rotate"), "scheduler 2 has not reported the key");
    assert_eq!(cell.ok(1, "berth secret list"), before);
    cell.ok(2, "cp $COMMON/both-keys /etc/berth/secret-keys");
    assert!(cell.ok(1, "berth secret rotate").contains("current key: 1"));
}

fn rotate_ca(cell: &Machines) {
    claim("users with a new certificate keep their access after a rotation");
    let restart = |n: usize| {
        cell.ok(1, "cp /etc/berth/pki/ca.pem $COMMON");
        cell.ok(
            n,
            "cp $COMMON/ca.pem /etc/berth; systemctl restart berth-{scheduler,node}.service",
        );
        cell.until(1, "berth get hosts");
    };
    cell.ok(1, "cd /etc/berth; berth ca rotate");
    for n in [1, 2] {
        for file in cell.ok(n, "cd /etc/berth; ls node-*.pem scheduler-*.pem").lines() {
            let (role, id) = file.trim_end_matches(".pem").split_once('-').expect("a role");
            cell.ok(1, &format!("cd /etc/berth; berth ca issue --role {role} --id {id} --name 10.84.64.{n} --out $COMMON/{n}"));
        }
        cell.ok(n, &format!("cp $COMMON/{n}/* /etc/berth"));
        // The files are in place, but the processes have not loaded them.
        let early = cell.run(1, "cd /etc/berth; berth ca rotate --finish");
        refused(&early, &format!("scheduler {n} shows no certificate of the new CA"));
        refused(&early, &format!("the node of h{n}"));
        restart(n);
    }
    cell.ok(1, "berth context create --admin");
    cell.until(1, "cd /etc/berth; berth ca rotate --finish");
    [1, 2].into_iter().for_each(restart);
    refused(&cell.run(2, "berth get hosts"), "ask an admin for a new one");
    refused(&cell.run(2, "berth context create --admin"), "delete an old key");
    cell.ok(2, "rm /etc/berth/pki/ca.key");
    cell.until(2, "berth context create --admin; berth status; docker -c berth ps");
}

fn restore_on_new_machine(cell: &Machines) {
    claim("a backup and the keys are enough to restore the cell on a new machine");
    cell.ok(2, "docker -c berth network create kept; berth backup $COMMON/backup; cp -a /etc/berth/{pki,secret-keys} $COMMON");
    cell.cut_power(2);
    cell.ok(1, "systemctl stop berth-scheduler.service");
    cell.erase(2);
    cell.boot(2);
    cell.ok(2, "berth restore $COMMON/backup --data /var/lib/berth/scheduler --replica 2 --address 10.84.64.2:7121");
    refused(&cell.run(2, "berth init"), "restore that cell's CA");
    let printed =
        cell.ok(2, "mkdir -p /etc/berth; cp -a $COMMON/{pki,secret-keys} /etc/berth; berth init");
    assert!(printed.contains("berth host give-up"), "{printed}");
    cell.ok(2, "berth host give-up h2");
    cell.until(
        2,
        "berth get hosts | grep 'h1 .* connected'; ! berth get hosts | grep 'h2 .* connected'",
    );
    let joins = join_commands(&cell.ok(2, "berth init"));
    cell.until(2, joins.iter().find(|it| it.contains("--name h2")).expect("a command for h2"));
    refused(&cell.run(1, &joins[1]), "move that file");
    cell.ok(1, &format!("mv /etc/berth/scheduler.toml /var/lib/berth/scheduler ~; {}", joins[1]));
    cell.until(1, "docker -c berth network inspect kept; [[ $(berth status) =~ 2\\ of\\ 2\\ up.*2\\ connected ]]");
}
