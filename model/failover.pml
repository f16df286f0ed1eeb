/* failover: a planned failover, whose new master inherits the old master's restart wait (R6, R13).
 *
 * The rule (RIGHT), of internal/inspect/failover. The command notes each server's run id and counters,
 * and stores a mark on the old master. In one step, it reads the old master and demotes it. The new
 * master inherits what is left of the old master's wait only under these conditions:
 *   1  No cause of a wait was pending on the old master.
 *   2  The new master's history begins where that of the old master has ended.
 *   3  No server has restarted or evicted keys.
 *   4  All servers have resumed replication from the new master, and none has served a full sync.
 *   5  The script that ends the wait finds no cause of a wait since 2 to 4 were read,
 *   6  and finds the mark, which it deletes.
 *   7  A new master whose clock leads waits for the locks that expire too early there.
 *
 * There is no pause and no Sentinel, because the rule relies on neither. At any moment, any replica
 * is promoted, and any server follows any master, with a partial resync if Redis would allow one.
 * Replicas lag without limit. Masters restart with an older file, evict the key, or are flushed.
 * Each step of the command comes at any time, or never, and its script arrives any number of times.
 * Server 0 is the old master, and server 1 the new one.
 *
 * Clients lock one key as in replicas.pml. A key, a window and a restart wait all last one tick. With
 * REPLICAS=0 nothing confirms a grant, so no tick passes while there are two masters: clients have to
 * find the new master within its restart wait.
 *
 * Claim: two clients never hold the key at the same time.
 */

/* Bounds. */
#ifndef SERVERS
#define SERVERS 3
#endif
#ifndef REPLICAS
#define REPLICAS (SERVERS - 1) /* the setting: that, or 0 */
#endif
#ifndef FAULTS
#define FAULTS 1    /* promotions, restarts, evictions and flushes, beside the planned promotion */
#endif
#ifndef LOSSES
#define LOSSES 1    /* 0: the only faults are promotions */
#endif
#ifndef GRANTS
#define GRANTS 2
#endif
#ifndef LEAD
#define LEAD 0      /* 1: the clock of the new master leads by so much that the key expires early */
#endif

/* The right rule, and the rule without one of its conditions. */
#define RIGHT         0
#define NO_OLD_WAIT   1  /* the old master's wait is not inherited */
#define NO_PENDING    2  /* without 1 */
#define NO_OLD_MASTER 3  /* without 2, and without 4 for the old master, which implies 2 */
#define NO_RUN_ID     4  /* without the restarts in 3 */
#define NO_EVICTIONS  5  /* without the evictions in 3 */
#define NO_RESYNC     6  /* without 4 */
#define NO_LAST_LOOK  7  /* without 5 */
#define NO_MARK       8  /* without 6 */
#define NO_LEAD_WAIT  9  /* without 7 */
#define CANARY        10 /* the right rule, with the claim that a held key is never inherited */
#ifndef VARIANT
#define VARIANT RIGHT
#endif

#define OLD 0
#ifndef NEW
#define NEW 1       /* 0: no replica is promoted, and the command restores the old master */
#endif
#define BIT(s) (1 << (s))

/* What replication copies. */
bit  taken[SERVERS];
bit  mark[SERVERS];
byte offset[SERVERS];
byte id[SERVERS] = 1;  /* master_replid */
byte id2[SERVERS];     /* master_replid2; 0: none */
byte branch[SERVERS];  /* the offset at which id2 has ended */

/* What each server has for itself. */
byte follows[SERVERS];    /* a master follows itself */
byte links[SERVERS];      /* the replicas that are connected */
byte joined[SERVERS];     /* those that have connected since its info was last read */
bit  unseen[SERVERS];     /* its info would show a restart, a promotion or an eviction */
bit  wait[SERVERS];
#define MASTER(s) (follows[s] == (s))
#define FOREIGN(s, new) (REPLICAS > 1 && (new) != 0 && (links[s] & ~(new)) == 0) /* R13 */
#define PENDING(s) (unseen[s] || FOREIGN(s, joined[s]))

/* The command. */
#define IDLE    0
#define NOTED   1
#define MARKED  2
#define DEMOTED 3
#define PROVING 4
#define PROVED  5
byte phase;
byte disturbed;    /* the servers that have broken 3 or 4 since they were noted */
byte last_id, last_offset;
bit  last_wait, last_pending;
byte new_id;
byte unread;       /* the followers that the proof has yet to read */
bit  arisen;       /* the new master has had a restart, a promotion or an eviction since it was read */
byte joined_since; /* and these replicas have connected to it */

bit  held;
bit  planned;      /* the planned promotion has happened */
byte ids = 1, faults, grants;

hidden byte i;

#if SERVERS == 2
#define MASTERS (MASTER(0) + MASTER(1))
#define EACH(step) step(0) step(1)
#define EACH_PAIR(step) step(0, 1) step(1, 0)
#else
#define MASTERS (MASTER(0) + MASTER(1) + MASTER(2))
#define EACH(step) step(0) step(1) step(2)
#define EACH_PAIR(step) step(0, 1) step(0, 2) step(1, 0) step(1, 2) step(2, 0) step(2, 1)
#endif

inline copy(r, s) { taken[r] = taken[s]; mark[r] = mark[s]; offset[r] = offset[s] }

inline disturb(s, noticed) {
  disturbed = disturbed | (noticed && phase >= NOTED && phase < PROVED -> BIT(s) : 0)
}

inline cause(s) { unseen[s] = 1; arisen = arisen || (s == NEW && phase >= PROVING) }

/* r leaves its master, or stops being one. */
inline leave(r) {
  links[follows[r]] = links[follows[r]] & ~BIT(r);
  links[r] = 0; joined[r] = 0; unseen[r] = 0; wait[r] = 0
}

inline promote(s) {
  leave(s); follows[s] = s;
  id2[s] = id[s]; branch[s] = offset[s]; ids++; id[s] = ids;
  taken[s] = taken[s] && !(LEAD && s == NEW);
  cause(s)
}

inline grant(s) { grants++; taken[s] = 1; offset[s]++; assert(!held); held = 1 }

#define CAN_GRANT(s) (MASTER(s) && !PENDING(s) && !wait[s] && !taken[s] && grants < GRANTS)
#define CAN_FAIL(s) (LOSSES && MASTER(s) && faults < FAULTS)

#define READ_INFO(s) :: d_step { MASTER(s) && (unseen[s] || joined[s]) -> \
  wait[s] = wait[s] || PENDING(s); unseen[s] = 0; joined[s] = 0 }
#define GRANT_ALONE(s) :: d_step { REPLICAS == 0 && CAN_GRANT(s) -> grant(s) }
#define GRANT(r, s) :: d_step { REPLICAS > 0 && CAN_GRANT(s) && (links[s] & BIT(r)) -> \
  joined[s] = 0; grant(s); copy(r, s) }
#define CATCH_UP(r, s) :: d_step { (links[s] & BIT(r)) && offset[r] != offset[s] -> copy(r, s) }

#define FOLLOW(r, s) :: d_step { MASTER(s) && !(links[s] & BIT(r)) -> \
  leave(r); follows[r] = s; \
  if \
  :: id[r] == id[s] \
  :: id[r] == id2[s] && offset[r] <= branch[s] -> id2[r] = id[r] \
  :: else -> id2[r] = 0; disturb(s, VARIANT != NO_RESYNC && !(VARIANT == NO_OLD_MASTER && r == OLD)) \
  fi; \
  id[r] = id[s]; branch[r] = 0; copy(r, s); \
  links[s] = links[s] | BIT(r); joined[s] = joined[s] | (REPLICAS > 1 -> BIT(r) : 0); \
  joined_since = joined_since | (REPLICAS > 1 && s == NEW && phase >= PROVING -> BIT(r) : 0) }

#define PROMOTE(s) :: d_step { !MASTER(s) && faults < FAULTS -> faults++; promote(s) }
/* The file is from the moment of the promotion, so the server shows the same second id and offset. */
#define RESTART(s) :: d_step { CAN_FAIL(s) -> faults++; \
  links[s] = 0; taken[s] = 0; offset[s] = branch[s]; ids++; id[s] = ids; cause(s); disturb(s, VARIANT != NO_RUN_ID) }
#define EVICT(s) :: d_step { CAN_FAIL(s) && taken[s] -> faults++; \
  taken[s] = 0; offset[s]++; cause(s); disturb(s, VARIANT != NO_EVICTIONS) }
/* A client sets the node up again, with a restart wait. */
#define FLUSH(s) :: d_step { CAN_FAIL(s) -> faults++; taken[s] = 0; mark[s] = 0; offset[s]++; wait[s] = 1 }

#define RESUMED(s) (!MASTER(s) && (links[follows[s]] & BIT(s)) && id[s] == new_id && id2[s] == last_id)
#define EXEMPT(s) (VARIANT == NO_RESYNC || (VARIANT == NO_OLD_MASTER && s == OLD))
#define READ_FOLLOWER(s) :: d_step { (unread & BIT(s)) && !(disturbed & BIT(s)) && (RESUMED(s) || EXEMPT(s)) -> \
  unread = unread & ~BIT(s); \
  if \
  :: unread == 0 -> phase = PROVED; disturbed = 0; new_id = 0; last_id = 0 \
  :: else \
  fi }

active proctype world() {
  d_step { links[OLD] = BIT(SERVERS) - 1 - BIT(OLD) }
end:
  do
  EACH(READ_INFO)
  EACH(GRANT_ALONE)
  EACH_PAIR(GRANT)
  EACH_PAIR(CATCH_UP)
  EACH_PAIR(FOLLOW)
  EACH(PROMOTE)
  EACH(RESTART)
  EACH(EVICT)
  EACH(FLUSH)
  :: d_step { !planned && !MASTER(NEW) -> planned = 1; promote(NEW) }
  :: d_step { REPLICAS > 0 || MASTERS == 1 ->
       held = 0; last_wait = 0;
       for (i : 0 .. SERVERS - 1) { taken[i] = 0; wait[i] = 0 }
       skip
     }

  :: d_step { phase == IDLE -> phase = NOTED }
  :: d_step { phase == NOTED && MASTER(OLD) -> phase = MARKED; mark[OLD] = 1; offset[OLD]++ }
  :: d_step { phase == MARKED && MASTER(OLD) -> phase = DEMOTED;
       last_id = id[OLD]; last_offset = offset[OLD];
       last_wait = wait[OLD] && VARIANT != NO_OLD_WAIT;
       last_pending = PENDING(OLD) && VARIANT != NO_PENDING;
       leave(OLD); follows[OLD] = 1
     }
  :: d_step { phase == DEMOTED && MASTER(NEW) && !(disturbed & BIT(NEW)) &&
       id2[NEW] == last_id && (branch[NEW] == last_offset || VARIANT == NO_OLD_MASTER) ->
       phase = PROVING; new_id = id[NEW]; last_offset = 0; unread = BIT(SERVERS) - 1 - BIT(NEW)
     }
  EACH(READ_FOLLOWER)
  :: d_step { phase == PROVED && MASTER(NEW) && !last_pending && (mark[NEW] || VARIANT == NO_MARK) &&
       (!(arisen || FOREIGN(NEW, joined_since)) || VARIANT == NO_LAST_LOOK) ->
       assert(VARIANT != CANARY || !(held && taken[NEW] && !last_wait));
       wait[NEW] = last_wait || (LEAD && VARIANT != NO_LEAD_WAIT);
       unseen[NEW] = 0; joined[NEW] = 0;
       offset[NEW] = offset[NEW] + mark[NEW]; mark[NEW] = 0
     }
  od
}
