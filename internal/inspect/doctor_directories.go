package inspect

import (
	"context"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/quorumlock/quorumlock/internal/inspect/advice"
	"github.com/quorumlock/quorumlock/internal/parallel"
)

// This file finds servers that share their data files, and would therefore become copies of one node in a restart.
//
// Nothing that servers report proves this: containers on one host can all have a directory /data of their own. So
// doctor compares the processes' working directories, which is where Redis keeps its files. That works only on Linux,
// for servers on doctor's machine that allow CONFIG GET, and whose processes doctor's user may inspect. A server in a
// container reports a process ID that means nothing outside it, so doctor cannot find a shared volume.

// dataFiles describes where a server keeps its data.
type dataFiles struct {
	endpoint
	dir    os.FileInfo // nil if unknown
	config map[string]string
}

// checkDirectories warns about each directory in which one independent master would load another's data.
func (d *Deployment) checkDirectories(ctx context.Context, endpoints []endpoint) (found findings) {
	var servers []endpoint
	for _, e := range endpoints {
		isAlias := slices.ContainsFunc(servers, func(s endpoint) bool { return s.info["run_id"] == e.info["run_id"] })
		if !isAlias && e.isIndependent() && e.isLocalProcess() {
			servers = append(servers, e)
		}
	}
	all := parallel.Map(servers, func(e endpoint) dataFiles { return d.readDataFiles(ctx, e) })

	sharers := make(map[string][]string) // addresses by directory
	for _, files := range all {
		if slices.ContainsFunc(all, files.collidesWith) {
			dir := files.config["dir"]
			sharers[dir] = append(sharers[dir], files.addr)
		}
	}
	for _, dir := range slices.Sorted(maps.Keys(sharers)) {
		found.add("directory", Warning, fmt.Sprintf("%s share their data files in the directory %q", strings.Join(sharers[dir], " and "), dir),
			"after a restart, they would all have the same node's data, and locking could stop", advice.SeparateDirectories)
	}
	return found
}

// isLocalProcess reports whether the process with the server's ID on this machine has its port in its title.
func (e endpoint) isLocalProcess() bool {
	title, err := os.ReadFile(e.procFile("cmdline"))
	return err == nil && strings.Contains(string(title), ":"+e.info["tcp_port"])
}

func (e endpoint) procFile(name string) string {
	return fmt.Sprintf("/proc/%d/%s", e.info.Number("process_id"), name)
}

func (d *Deployment) readDataFiles(ctx context.Context, e endpoint) dataFiles {
	client := d.connect(ctx, e)
	defer client.Close()

	files := dataFiles{endpoint: e, config: make(map[string]string)}
	for _, pattern := range []string{"d*", "append*", "save"} { // Redis 6.2 takes one at a time.
		values, err := client.ConfigGet(ctx, pattern).Result()
		if err != nil {
			return files
		}
		maps.Copy(files.config, values)
	}

	if path, err := os.Readlink(e.procFile("cwd")); err == nil && path == files.config["dir"] {
		files.dir, _ = os.Stat(e.procFile("cwd")) // The process may have exited since.
	}
	return files
}

// collidesWith reports whether one of two servers is certain to load a file that the other writes.
func (f dataFiles) collidesWith(other dataFiles) bool {
	// Servers in separate containers can have the same process ID, which then names at most one of them.
	isOtherProcess := f.info["process_id"] != other.info["process_id"]
	return isOtherProcess && os.SameFile(f.dir, other.dir) && (f.loadsFrom(other) || other.loadsFrom(f))
}

// loadsFrom reports whether f starts from a file that writer writes, if both are in one directory.
func (f dataFiles) loadsFrom(writer dataFiles) bool {
	if f.appendOnlyFile() != "" {
		return f.appendOnlyFile() == writer.appendOnlyFile()
	}
	return writer.config["save"] != "" && f.config["dbfilename"] == writer.config["dbfilename"]
}

// appendOnlyFile returns the relative path of the append-only file, or "" if it is disabled.
func (f dataFiles) appendOnlyFile() string {
	if f.config["appendonly"] != "yes" {
		return ""
	}
	return filepath.Join(f.config["appenddirname"], f.config["appendfilename"])
}
