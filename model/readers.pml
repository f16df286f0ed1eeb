/* readers: many readers or one writer (R11).
 *
 * Two readers and WRITERS writers lock one key on three nodes, again and again. Each may give up,
 * unlock or crash at any moment; its releases come late or never. Holders extend their leases, and a
 * node that lacks the key gives it back (R6). A node keeps a time for each reader, and the key for as
 * long as the last of them. That the first reader is stored as any owner changes none of these times.
 *
 *   LOSSES=1  a node loses its data at any moment
 *   FORCE=1   an operator ends the readers' leases by force
 *   FENCES=1  grants have fences; each client locks once, and extends nothing
 *   QUEUE=1   a node that refuses a writer puts it into its queue; nobody extends
 *
 * Time is in ticks, on one clock for all. A round that acquires the lock ends before the next tick:
 * votes.pml has slower ones, and rounds.pml lost replies and late grants.
 *
 * Claims: a writer is alone. A reader that is gone costs no more than its own TTL. A reader's fence is
 * at least that of each earlier writer, and a writer's is larger than all earlier ones. No reader gets
 * the lock by a round that began while a writer waited on a majority, before that writer has had it.
 */

#define N 3
#define NEED 2
#define TTL 3
#define WINDOW 2
#define READERS 2
#ifndef WRITERS
#define WRITERS 1
#endif
#define CLIENTS (READERS + WRITERS)
#ifndef LOSSES
#define LOSSES 0
#endif
#ifndef FORCE
#define FORCE 0
#endif
#ifndef FENCES
#define FENCES 0
#endif
#ifndef QUEUE
#define QUEUE 0
#endif

/* The right rule, and wrong ones. */
#define RIGHT          0
#define ONE_TTL        1  /* an extend gives all readers a new TTL */
#define EXPIRED_COUNTS 2  /* a reader stays until it is released */
#define FIRST_LEAVES   3  /* a release removes all readers */
#define KEY_FIRST      4  /* a reader that joins leaves the time of the key as it is */
#define NO_WAIT        5  /* a node that has lost its data grants at once */
#define NO_WRITE_BACK  6  /* a reader's fence need not be stored on a majority */
#define READER_BEHIND  7  /* a reader gets the fence before the node's counter */
#define PAST_WRITER    8  /* a node grants a reader although a writer waits */
#define CANARY         9  /* the right rule, with the claim that two readers never hold the key together */
#ifndef VARIANT
#define VARIANT RIGHT
#endif

/* What a node has under the key. A writer stores its number, which is READERS or more. */
#define FREE   0
#define SHARED 1
#define FORCED 9
byte key[N];
byte life[N];              /* ticks until the key expires */
byte entry[N * READERS];   /* the same for each reader; 0: it has none */
byte counter[N];
byte wait[N];              /* ticks until the restart wait is over */
byte queued;               /* nodes that have the first writer in their queues, as bits */

#define IDLE      0
#define ASKING    1
#define STORING   2  /* it writes its fence back */
#define HOLDING   3
#define EXTENDING 4
#define OVER      5  /* nodes may still have its grants */
#define DONE      6
byte phase[CLIENTS];
byte left[CLIENTS];        /* ticks of its window; when it is OVER, until its grants must be gone */
byte age[CLIENTS];         /* ticks since its extend began */
byte asked[CLIENTS];       /* nodes that the round has reached, as bits */
byte votes[CLIENTS];       /* those that have granted, or still had the key */
byte agreed[CLIENTS];      /* those that have stored its fence */
byte fence[CLIENTS];
bit  later[CLIENTS];       /* a reader: its round began while the writer waited on a majority */

byte losses;
bit  forced;
byte largest, written;     /* the largest fence of any holder so far, and of any writer */

hidden byte i, j, given;

#define BIT(n) (1 << (n))
#define MAJORITY(set) (((set) & 1) + ((set) >> 1 & 1) + ((set) >> 2 & 1) >= NEED)
#define MAX(a, b) ((a) > (b) -> (a) : (b))
#define READS(c) ((c) < READERS)
#define ENTRY(n, c) entry[(n) * READERS + (c) % READERS]
#define LAST(n) MAX(ENTRY(n, 0), ENTRY(n, 1))
#define HAS(n, c) (READS(c) -> key[n] == SHARED && ENTRY(n, c) > 0 : key[n] == (c))
#define HOLDS(c) (phase[c] == HOLDING || phase[c] == EXTENDING)
#define ACCEPTS(n, c) (key[n] == FREE || READS(c) && key[n] == SHARED)

inline clear(n) {
  key[n] = FREE; life[n] = 0; ENTRY(n, 0) = 0; ENTRY(n, 1) = 0
}

inline forget_round(c) {
  age[c] = 0; asked[c] = 0; votes[c] = 0; agreed[c] = 0; fence[c] = 0; later[c] = 0
}

inline finish(c) {
  phase[c] = OVER; left[c] = TTL; forget_round(c)
}

/* settle lets clients begin again when no node has anything of them, and checks the claims. */
inline settle() {
  for (j : 0 .. CLIENTS-1) {
    if
    :: phase[j] == OVER && !HAS(0, j) && !HAS(1, j) && !HAS(2, j) -> phase[j] = (FENCES -> DONE : IDLE); left[j] = 0
    :: else
    fi;
    assert(phase[j] != OVER || left[j] > 0);
    assert(READS(j) || !HOLDS(j) || !HOLDS(0) && !HOLDS(1) && (j == READERS || !HOLDS(READERS)))
  }
  assert(VARIANT != CANARY || !HOLDS(0) || !HOLDS(1))
}

inline store(n, c) {
  if
  :: READS(c) -> life[n] = (VARIANT == KEY_FIRST && key[n] == SHARED -> life[n] : TTL); key[n] = SHARED; ENTRY(n, c) = TTL
  :: else -> life[n] = TTL; key[n] = c
  fi
}

inline stop_waiting() {
  queued = 0; later[0] = 0; later[1] = 0
}

/* decide makes a client the holder when a majority has granted the key, and has stored its fence. */
inline decide(c) {
  if
  :: MAJORITY(votes[c]) && (!FENCES || MAJORITY(agreed[c]) || READS(c) && VARIANT == NO_WRITE_BACK) ->
     assert(!later[c]);
     assert(!FENCES || (READS(c) -> fence[c] >= written : fence[c] > largest));
     largest = MAX(largest, fence[c]);
     if
     :: READS(c)
     :: else -> written = fence[c]; stop_waiting()
     fi;
     phase[c] = HOLDING; forget_round(c)
  :: else -> phase[c] = (MAJORITY(votes[c]) -> STORING : ASKING)
  fi
}

inline grant(n, c) {
  if
  :: wait[n] > 0 && VARIANT != NO_WAIT
  :: else ->
     if
     :: ACCEPTS(n, c) && (!READS(c) || !(queued & BIT(n)) || VARIANT == PAST_WRITER) ->
        store(n, c);
        counter[n] = counter[n] + (FENCES && !READS(c));
        given = counter[n] - (VARIANT == READER_BEHIND && READS(c) && counter[n] > 0);
        agreed[c] = (given > fence[c] -> 0 : agreed[c]);
        fence[c] = MAX(fence[c], given);
        agreed[c] = (FENCES && given == fence[c] -> agreed[c] | BIT(n) : agreed[c]);
        votes[c] = votes[c] | BIT(n);
        decide(c)
     :: else -> queued = (QUEUE && c == READERS -> queued | BIT(n) : queued)
     fi
  fi
}

/* Readers may have the same fence, so a larger counter does them no harm. */
inline write_back(n, c) {
  if
  :: !READS(c) && counter[n] > fence[c] -> finish(c)
  :: else -> counter[n] = MAX(counter[n], fence[c]); agreed[c] = agreed[c] | BIT(n); decide(c)
  fi
}

inline extend(n, c) {
  asked[c] = asked[c] | BIT(n);
  if
  :: HAS(n, c) ->
     votes[c] = votes[c] | BIT(n);
     life[n] = TTL;
     for (j : 0 .. READERS-1) {
       ENTRY(n, j) = (j == c || VARIANT == ONE_TTL && ENTRY(n, j) > 0 -> TTL : ENTRY(n, j))
     }
  :: else -> store(n, c)  /* it is given back, and does not count (R7) */
  fi;
  if
  :: MAJORITY(votes[c]) -> left[c] = WINDOW - age[c]; phase[c] = HOLDING; forget_round(c)
  :: else
  fi
}

inline release(n, c) {
  if
  :: READS(c) && VARIANT != FIRST_LEAVES -> ENTRY(n, c) = 0; life[n] = (VARIANT == KEY_FIRST -> life[n] : LAST(n))
  :: else -> clear(n)
  fi;
  if
  :: LAST(n) == 0 -> clear(n)
  :: else
  fi
}

/* Clients notice first that time has passed. */
inline tick() {
  for (i : 0 .. CLIENTS-1) {
    age[i] = (phase[i] == EXTENDING -> age[i] + 1 : 0);
    left[i] = (left[i] > 0 -> left[i] - 1 : 0);
    if
    :: phase[i] == ASKING || phase[i] == STORING || HOLDS(i) && left[i] == 0 -> finish(i)
    :: else
    fi
  }
  for (i : 0 .. N-1) {
    wait[i] = (wait[i] > 0 -> wait[i] - 1 : 0);
    life[i] = (life[i] > 0 -> life[i] - 1 : 0);
    for (j : 0 .. READERS-1) {
      ENTRY(i, j) = (ENTRY(i, j) > (VARIANT == EXPIRED_COUNTS) -> ENTRY(i, j) - 1 : ENTRY(i, j))
    }
    if
    :: life[i] == 0 -> clear(i)
    :: else
    fi
  }
}

#define AT_NODE(n, c) \
  :: d_step { phase[c] == ASKING && !(votes[c] & BIT(n)) -> grant(n, c); settle() } \
  :: d_step { phase[c] == STORING && votes[c] & ~agreed[c] & BIT(n) && HAS(n, c) -> write_back(n, c); settle() } \
  :: d_step { phase[c] == EXTENDING && !(asked[c] & BIT(n)) && (HAS(n, c) || ACCEPTS(n, c)) -> extend(n, c); settle() } \
  :: d_step { phase[c] == OVER && HAS(n, c) -> release(n, c); settle() }

#define CLIENT(c) \
  :: d_step { phase[c] == IDLE -> phase[c] = ASKING; left[c] = WINDOW; later[c] = READS(c) && MAJORITY(queued) } \
  :: d_step { phase[c] >= ASKING && phase[c] <= EXTENDING -> finish(c); settle() } \
  :: d_step { phase[c] == HOLDING && !FENCES && !QUEUE -> phase[c] = EXTENDING } \
  :: d_step { phase[c] == EXTENDING -> phase[c] = HOLDING; forget_round(c) } \
  AT_NODE(0, c) AT_NODE(1, c) AT_NODE(2, c)

#define LOSS(n) \
  :: d_step { losses < LOSSES -> losses++; clear(n); wait[n] = TTL; settle() }

active proctype world() {
end:
  do
  :: d_step { tick(); settle() }
  :: d_step { queued != 0 && phase[READERS] == IDLE -> stop_waiting() }
  :: d_step { FORCE && !forced ->
       forced = 1;
       for (i : 0 .. N-1) { key[i] = (key[i] == FREE -> FREE : FORCED); ENTRY(i, 0) = 0; ENTRY(i, 1) = 0 }
       settle()
     }
  LOSS(0) LOSS(1) LOSS(2)
  CLIENT(0) CLIENT(1) CLIENT(2)
#if WRITERS == 2
  CLIENT(3)
#endif
  od
}
