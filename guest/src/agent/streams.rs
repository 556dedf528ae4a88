//! Forwards the container's output and input.

use super::{Agent, Phase};
use crate::clock;
use crate::power::log_to_console;
use berth_model::stream::OutputStream;
use berth_wire::record::Stream;
use rustix::io::Errno;

impl Agent {
    pub(super) fn pump_output(&mut self) -> bool {
        let mut progressed = false;
        let (container, ending) = match &mut self.phase {
            Phase::Starting { container, .. } | Phase::Running { container, .. } => {
                (container, false)
            }
            Phase::Ending { container, .. } => (container, true),
            Phase::Idle | Phase::Closed { .. } => return self.write_log(),
        };
        let terminal = container.has_terminal();
        for (stream, log_stream) in
            [(OutputStream::Stdout, Stream::Stdout), (OutputStream::Stderr, Stream::Stderr)]
        {
            let room = self.output.room();
            let read = container.read_output(stream, &mut self.buffer[..room]);
            let source = container.output(stream);
            let Some(open) = source else { continue };
            match read {
                Ok(None) => {}
                Ok(Some(0)) => *source = None,
                Ok(Some(count)) => {
                    self.output.accept(log_stream, clock::wall_ns(), &self.buffer[..count]);
                    // A short read means that the pipe is empty, and new data will raise an epoll
                    // event. EOF may raise no further event, so once the process has exited, keep
                    // reading until EOF or EAGAIN.
                    open.readable = count == room || terminal || ending;
                    progressed = true;
                }
                // EIO means that no process has the container's terminal open. Keep the master
                // side, because the terminal may be reopened while the main process is running.
                Err(Errno::IO) if !ending => open.readable = false,
                Err(Errno::IO) => *source = None,
                Err(error) => {
                    log_to_console(&format!("read output: {error}"));
                    *source = None;
                }
            }
        }
        progressed | self.write_log()
    }

    fn write_log(&mut self) -> bool {
        if self.warming_up {
            self.output.written(self.output.waiting().len());
            return false;
        }
        let Some(log) = self.log.as_mut().filter(|_| !self.output.waiting().is_empty()) else {
            return false;
        };
        match log.write(self.output.waiting()) {
            Ok(None) => false,
            Ok(Some(count)) => {
                self.output.written(count);
                true
            }
            Err(error) => {
                log_to_console(&format!("write to the log port: {error}"));
                log.writable = false;
                false
            }
        }
    }

    pub(super) fn pump_stdin(&mut self) -> bool {
        let (Phase::Starting { container, .. } | Phase::Running { container, .. }) =
            &mut self.phase
        else {
            self.stdin.discard();
            return false;
        };
        if !container.takes_stdin() {
            self.stdin.discard();
            return false;
        }
        let terminal = container.has_terminal();
        let Some(pipe) = &mut container.stdin else { return false };
        if self.stdin.at_end() && !terminal {
            container.stdin = None;
            return true;
        }
        if self.stdin.front().is_empty() {
            return false;
        }
        match pipe.write(self.stdin.front()) {
            Ok(None) => false,
            Ok(Some(count)) => {
                self.stdin.consume(count);
                true
            }
            // The process has closed its stdin.
            Err(Errno::PIPE | Errno::IO) if !terminal => {
                container.stdin = None;
                true
            }
            Err(error) => {
                log_to_console(&format!("write stdin: {error}"));
                self.stdin.discard();
                false
            }
        }
    }
}
