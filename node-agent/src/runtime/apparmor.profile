# The default profile of Trellis containers. It allows ordinary work and denies writes to kernel interfaces.
profile trellis-default flags=(attach_disconnected,mediate_deleted) {
  capability,
  file,
  network,
  unix,
  umount,
  deny mount,

  # The shim, which may have a profile of its own, signals containers; their processes signal and trace each other.
  signal (receive),
  signal (send) peer=trellis-default,
  ptrace (readby, tracedby),
  ptrace (read, trace) peer=trellis-default,

  deny /proc/* w,
  deny /proc/{kcore,kmem,mem,sysrq-trigger} rwklx,
  deny /proc/{acpi,bus,driver,fs,irq,scsi}/** wkl,
  # All of /proc/sys except kernel/shm*, which belongs to the Pod's IPC namespace.
  deny /proc/sys/[^k]** w,
  deny /proc/sys/kernel/{[^s],s[^h],sh[^m]}** w,

  # All of /sys except fs/cgroup.
  deny /sys/{[^f],f[^s],fs/[^c],fs/c[^g]}** wklx,
  deny /sys/{firmware,kernel/security,devices/virtual/powercap}/** rwklx,
}
